//! A broker whose limit on open files is lower than the number of its clients.

use std::fs;
use std::process::Command;

use harness::{TIMEOUT, admin_client, eventually, free_ports, request, send_request};
use protocol::{RemotingCommand, request_code};
use remoting::RemotingClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::process::BrokerProcess;

const LOW_LIMIT: usize = 256;
/// The number of clients in a test, which exceeds [`LOW_LIMIT`].
const CROWD: usize = 270;
const TOPIC: &str = "T";

struct LimitedBroker {
    address: String,
    http_port: u16,
    /// The ports of the VIP channel, replication, gRPC and HTTP.
    other_ports: [u16; 4],
    _process: BrokerProcess,
    _directory: tempfile::TempDir,
}

impl LimitedBroker {
    /// Starts a broker with a low limit on open files. `ulimit_option` is `-Sn` to lower only the
    /// soft limit, or `-n` to lower the hard limit as well.
    fn start(ulimit_option: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [port, grpc_port, http_port] = free_ports(3).try_into().unwrap();
        let conf = directory.path().join("broker.conf");
        let properties = format!(
            "brokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort={port}\nhttpPort={http_port}\n\
             grpcServerPort={grpc_port}\nstorePathRootDir={}\nmappedFileSizeCommitLog=65536\n",
            directory.path().join("store").display(),
        );
        fs::write(&conf, properties).unwrap();

        let script = format!(r#"ulimit {ulimit_option} {LOW_LIMIT} && exec "$0" "$@""#);
        let mut command = Command::new("sh");
        command.args(["-c", &script, env!("CARGO_BIN_EXE_mqbroker")]);
        Self {
            address: format!("127.0.0.1:{port}"),
            http_port,
            other_ports: [port - 2, port + 1, grpc_port, http_port],
            _process: BrokerProcess::start_with(command, &conf),
            _directory: directory,
        }
    }

    /// Connects a client and sends its first request. Returns `None` if the broker refuses the
    /// client.
    async fn connect(&self, first_request: RemotingCommand) -> Option<RemotingClient> {
        let client = RemotingClient::default();
        // Use a short timeout. If the client waited longer, the broker would close idle connections
        // to make room for it, and the client would not be refused.
        let response = client
            .invoke(&self.address, first_request, TIMEOUT / 4)
            .await;
        response.is_ok().then_some(client)
    }

    /// Connects clients until one is refused, or until there are [`CROWD`].
    async fn fill_with_clients(&self) -> Vec<RemotingClient> {
        let mut clients = Vec::new();
        while clients.len() < CROWD
            && let Some(client) = self.connect(client_request()).await
        {
            clients.push(client);
        }
        clients
    }

    async fn send(&self, producer: &RemotingClient, queue_id: i32, body_bytes: usize) {
        let request = send_request(TOPIC, queue_id, 1, "", &vec![b'x'; body_bytes]);
        let response = producer.invoke(&self.address, request, TIMEOUT).await;
        assert!(response.as_ref().unwrap().is_success(), "{response:?}");
    }

    async fn create_topic(&self, queues: i32) -> RemotingClient {
        let queues = queues.to_string();
        let fields = [
            ("topic", TOPIC),
            ("readQueueNums", &queues),
            ("writeQueueNums", &queues),
            ("perm", "6"),
            ("defaultTopic", "TBW102"),
        ];
        let creation = request(request_code::UPDATE_AND_CREATE_TOPIC, &fields);
        self.connect(creation).await.unwrap()
    }
}

fn client_request() -> RemotingCommand {
    let fields = [("topic", TOPIC), ("queueId", "0")];
    request(request_code::GET_MAX_OFFSET, &fields)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_soft_limit_on_open_files_is_raised() {
    let broker = LimitedBroker::start("-Sn");
    assert_eq!(broker.fill_with_clients().await.len(), CROWD);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_descriptors_for_the_store_other_servers_and_probes() {
    const QUEUES: i32 = 300;
    let broker = LimitedBroker::start("-n");
    let producer = broker.create_topic(QUEUES).await;
    let clients = broker.fill_with_clients().await;
    let expected_share = LOW_LIMIT / 4 + 1..LOW_LIMIT / 2;
    assert!(expected_share.contains(&clients.len()), "{}", clients.len());

    // Send to more queues than the broker's limit on open files. The messages also fill about 20
    // new log files.
    for queue_id in 0..QUEUES {
        broker.send(&producer, queue_id, 4_000).await;
    }

    let status = RemotingCommand::request(request_code::GET_BROKER_HA_STATUS);
    assert!(broker.connect(status).await.is_some());
    let mut probe = TcpStream::connect(("127.0.0.1", broker.http_port))
        .await
        .unwrap();
    let liveness_request = b"GET /livez HTTP/1.0\r\n\r\n";
    probe.write_all(liveness_request).await.unwrap();
    let mut response = String::new();
    probe.read_to_string(&mut response).await.unwrap();
    assert!(response.contains(" 200 "), "{response}");

    drop(clients);
    let admin = admin_client("");
    eventually("a new client is served", async || {
        let max_offset = admin.max_offset(&broker.address, TOPIC, QUEUES - 1).await;
        max_offset.is_ok_and(|offset| offset == 1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_to_one_port_do_not_exhaust_file_descriptors() {
    let broker = LimitedBroker::start("-n");
    broker.create_topic(4).await;

    for (queue_id, port) in (0..).zip(broker.other_ports) {
        let mut crowd = Vec::new();
        for _ in 0..CROWD {
            crowd.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        }
        // Wait until the broker closes the first connection to make room. By then, it has accepted
        // most of the other connections.
        let mut greeting = Vec::new();
        let closing = tokio::time::timeout(TIMEOUT / 4, crowd[0].read_to_end(&mut greeting));
        assert!(closing.await.is_ok(), "port {port} has no limit");

        let producer = eventually("a client is served", async || {
            broker.connect(client_request()).await
        })
        .await;
        for _ in 0..3 {
            broker.send(&producer, queue_id, 40_000).await;
        }
    }
}

//! Helpers of these tests: servers in this process, and requests over real sockets.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{Broker, BrokerConfig, BrokerSettings};
use namesrv::{NameServer, NamesrvConfig};
use protocol::{RemotingCommand, SerializeType, request_code};
use remoting::{ClientConfig, RemotingClient};

/// Limit of every wait. Only a failing test reaches it, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn until(what: &str, mut reached: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !reached() {
        assert!(Instant::now() < deadline, "waited in vain: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

pub(crate) async fn name_server(directory: &Path) -> NameServer {
    let config = NamesrvConfig {
        bind_address: "127.0.0.1".to_owned(),
        listen_port: 0,
        http_port: 0,
        kv_config_path: directory.join("kvConfig.json"),
        ..NamesrvConfig::default()
    };
    NameServer::start(config).await.unwrap()
}

/// A broker with small files and free ports.
pub(crate) fn small(store: &Path) -> BrokerConfig {
    BrokerConfig {
        broker_cluster_name: "test".to_owned(),
        bind_address: "127.0.0.1".to_owned(),
        listen_port: 0,
        http_port: 0,
        store_path_root_dir: store.to_string_lossy().into_owned(),
        mapped_file_size_commit_log: 1 << 20,
        mapped_file_size_consume_queue: 20_000,
        max_hash_slot_num: 1_000,
        max_index_num: 4_000,
        tail_ring_bytes: 1 << 20,
        shutdown_drain_ms: 200,
        ..BrokerConfig::default()
    }
}

pub(crate) async fn start(config: BrokerConfig) -> Arc<Broker> {
    Broker::start(BrokerSettings::new(config).unwrap())
        .await
        .unwrap()
}

pub(crate) struct TestClient {
    pub(crate) client: RemotingClient,
    pub(crate) address: String,
}

impl TestClient {
    pub(crate) fn of(broker: &Broker) -> Self {
        Self::at(broker.state.node.listen_address(), SerializeType::Json)
    }

    pub(crate) fn at(address: SocketAddr, serialize_type: SerializeType) -> Self {
        let config = ClientConfig {
            serialize_type,
            ..ClientConfig::default()
        };
        Self {
            client: RemotingClient::new(config),
            address: address.to_string(),
        }
    }

    pub(crate) async fn call(&self, command: RemotingCommand) -> RemotingCommand {
        self.client
            .invoke(&self.address, command, TIMEOUT)
            .await
            .unwrap()
    }
}

/// SEND_MESSAGE_V2. If the topic does not exist, it is created with this number of queues.
pub(crate) fn message(
    topic: &str,
    queue: i32,
    queues: i32,
    properties: &str,
    body: &[u8],
) -> RemotingCommand {
    RemotingCommand::request(request_code::SEND_MESSAGE_V2)
        .with_ext("a", "producers")
        .with_ext("b", topic)
        .with_ext("c", "TBW102")
        .with_ext("d", queues.to_string())
        .with_ext("e", queue.to_string())
        .with_ext("f", "0")
        .with_ext("g", "1700000000000")
        .with_ext("h", "7")
        .with_ext("i", properties)
        .with_ext("j", "0")
        .with_ext("k", "false")
        .with_ext("m", "false")
        .with_body(body.to_vec())
}

/// PULL_MESSAGE for up to 32 messages, which waits this long if there are none.
pub(crate) fn pull(
    group: &str,
    topic: &str,
    queue: i32,
    offset: i64,
    expression: &str,
    suspend_ms: u64,
) -> RemotingCommand {
    let suspend = if suspend_ms > 0 { 2 } else { 0 };
    RemotingCommand::request(request_code::PULL_MESSAGE)
        .with_ext("consumerGroup", group)
        .with_ext("topic", topic)
        .with_ext("queueId", queue.to_string())
        .with_ext("queueOffset", offset.to_string())
        .with_ext("maxMsgNums", "32")
        .with_ext("sysFlag", (4 | suspend).to_string())
        .with_ext("commitOffset", "0")
        .with_ext("suspendTimeoutMillis", suspend_ms.to_string())
        .with_ext("subscription", expression)
        .with_ext("subVersion", "0")
        .with_ext("expressionType", "TAG")
}

/// The value of a series in the response of `/metrics`: the first with this name that has all these
/// labels, such as `topic="T"`.
pub(crate) fn metric(metrics: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let line = metrics.lines().find(|line| {
        line.split('{').next() == Some(name) && labels.iter().all(|label| line.contains(label))
    })?;
    line.rsplit(' ').next()?.parse().ok()
}

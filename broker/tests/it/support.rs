//! A client for both header formats, and a reader of metrics.

use std::net::SocketAddr;

use broker::Broker;
use harness::TIMEOUT;
use protocol::{RemotingCommand, SerializeType};
use remoting::{ClientConfig, RemotingClient};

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

/// Returns the value of a series in the response of `/metrics`. It uses the first series that has
/// this name and all these labels. A label is written as `topic="T"`.
pub(crate) fn metric(metrics: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let line = metrics.lines().find(|line| {
        line.split('{').next() == Some(name) && labels.iter().all(|label| line.contains(label))
    })?;
    line.rsplit(' ').next()?.parse().ok()
}

//! A name server and a broker in this process, on free ports.

use std::path::Path;
use std::sync::Arc;

use admin::AdminClient;
use broker::{Broker, BrokerConfig};
use namesrv::{NameServer, NamesrvConfig};
use protocol::RemotingCommand;
use remoting::{ClientConfig, RemotingClient};

use crate::client::admin_client_on;
use crate::test_broker::start_broker;
use crate::wait::{TIMEOUT, eventually};

/// The configuration of a name server with a free port and its files in `directory`.
pub fn name_server_config(directory: &Path) -> NamesrvConfig {
    NamesrvConfig {
        bind_address: "127.0.0.1".to_owned(),
        listen_port: 0,
        http_port: 0,
        kv_config_path: directory.join("kvConfig.json"),
        config_store_path: directory.join("namesrv.properties"),
        ..NamesrvConfig::default()
    }
}

pub async fn name_server(directory: &Path) -> NameServer {
    NameServer::start(name_server_config(directory))
        .await
        .unwrap()
}

/// The configuration of `broker-a` with a free port and its store in `directory`.
pub fn broker_config(name_server: &NameServer, directory: &Path) -> BrokerConfig {
    BrokerConfig {
        broker_name: "broker-a".to_owned(),
        namesrv_addr: name_server.address().to_string(),
        bind_address: "127.0.0.1".to_owned(),
        broker_ip1: "127.0.0.1".to_owned(),
        listen_port: 0,
        http_port: 0,
        store_path_root_dir: directory.join("store").display().to_string(),
        mapped_file_size_commit_log: 64 * 1024 * 1024,
        shutdown_drain_ms: 0,
        ..BrokerConfig::default()
    }
}

pub struct TestCluster {
    pub name_server: NameServer,
    pub broker: Arc<Broker>,
    pub client: RemotingClient,
    pub admin: AdminClient,
    _directory: tempfile::TempDir,
}

impl TestCluster {
    /// Starts a name server and a broker, and waits until the broker is registered.
    pub async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub async fn start_with(change: impl FnOnce(&mut BrokerConfig)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let name_server = name_server(directory.path()).await;
        let mut config = broker_config(&name_server, directory.path());
        change(&mut config);
        let broker = start_broker(config).await;
        let client = RemotingClient::new(ClientConfig::default());
        let admin = admin_client_on(client.clone(), name_server.address().to_string());
        let cluster = Self {
            name_server,
            broker,
            client,
            admin,
            _directory: directory,
        };
        cluster.wait_until_registered("broker-a").await;
        cluster
    }

    pub fn broker_address(&self) -> String {
        self.broker.state.node.listen_address().to_string()
    }

    pub async fn invoke_broker(&self, request: RemotingCommand) -> RemotingCommand {
        self.client
            .invoke(&self.broker_address(), request, TIMEOUT)
            .await
            .unwrap()
    }

    pub async fn wait_until_registered(&self, broker: &str) {
        eventually("the broker is registered", async || {
            let info = self.admin.cluster_info().await.unwrap();
            info.broker_addr_table.contains_key(broker)
        })
        .await;
    }

    pub async fn stop(self) {
        self.client.shutdown().await;
        self.broker.shutdown().await;
        self.name_server.shutdown().await;
    }
}

//! A name server and a broker in this process, on free ports.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use broker::{Broker, BrokerConfig, BrokerSettings};
use namesrv::{NameServer, NamesrvConfig};
use protocol::RemotingCommand;
use remoting::{ClientConfig, RemotingClient};

/// Longer than any call takes on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// The configuration of `broker-a` with a free port and its store in `directory`.
pub(crate) fn broker_config(name_server: &NameServer, directory: &Path) -> BrokerConfig {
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

pub(crate) struct TestCluster {
    pub(crate) name_server: NameServer,
    pub(crate) broker: Arc<Broker>,
    pub(crate) client: RemotingClient,
    pub(crate) admin: AdminClient,
    _directory: tempfile::TempDir,
}

impl TestCluster {
    /// Starts both and waits until the broker is registered.
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(crate) async fn start_with(change: impl FnOnce(&mut BrokerConfig)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let name_server = NameServer::start(NamesrvConfig {
            bind_address: "127.0.0.1".to_owned(),
            listen_port: 0,
            http_port: 0,
            kv_config_path: directory.path().join("kvConfig.json"),
            config_store_path: directory.path().join("namesrv.properties"),
            ..NamesrvConfig::default()
        })
        .await
        .unwrap();
        let mut config = broker_config(&name_server, directory.path());
        change(&mut config);
        let broker = Broker::start(BrokerSettings::new(config).unwrap())
            .await
            .unwrap();
        let client = RemotingClient::new(ClientConfig::default());
        let admin = AdminClient::new(client.clone(), name_server.address().to_string())
            .with_timeout(TIMEOUT);
        let rig = Self {
            name_server,
            broker,
            client,
            admin,
            _directory: directory,
        };
        rig.wait_until_registered("broker-a").await;
        rig
    }

    pub(crate) fn broker_address(&self) -> String {
        self.broker.state.node.listen_address().to_string()
    }

    pub(crate) async fn invoke_broker(&self, request: RemotingCommand) -> RemotingCommand {
        self.client
            .invoke(&self.broker_address(), request, TIMEOUT)
            .await
            .unwrap()
    }

    /// Repeats a request until the broker with this name is registered. Each round trip gives the
    /// registration time to continue.
    pub(crate) async fn wait_until_registered(&self, broker: &str) {
        let registered = async {
            while !self
                .admin
                .cluster_info()
                .await
                .unwrap()
                .broker_addr_table
                .contains_key(broker)
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, registered).await.unwrap();
    }

    pub(crate) async fn stop(self) {
        self.client.shutdown().await;
        self.broker.shutdown().await;
        self.name_server.shutdown().await;
    }
}

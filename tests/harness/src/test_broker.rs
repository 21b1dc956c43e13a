//! A broker that runs in the test's process, without a name server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig, BrokerSettings};
use config::broker::BrokerRole;
use store::{Clock, Disk, RealDisk, SystemClock};
use tempfile::TempDir;

use crate::client::RecordingClient;
use crate::clock::AdjustableClock;
use crate::wait::eventually;

/// Returns the config of a broker with small files and free ports.
pub fn small_config(store: &Path) -> BrokerConfig {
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

/// Starts a broker. If it is an asynchronous master, waits until it serves.
pub async fn start_broker(config: BrokerConfig) -> Arc<Broker> {
    let broker = spawn_broker(config).await;
    wait_until_master(&broker).await;
    broker
}

/// Waits until an asynchronous master serves requests. A master that has name servers does not
/// serve at once, because it first asks the name servers for its slaves.
///
/// For a synchronous master, this function returns immediately, because such a master may wait for
/// its slaves indefinitely. The test must then decide what to wait for.
async fn wait_until_master(broker: &Broker) {
    let node = &broker.state.node;
    if node.settings.raw_config.broker_role == BrokerRole::AsyncMaster {
        eventually("the master serves", async || node.is_master()).await;
    }
}

/// Starts a broker, without waiting until it serves.
pub async fn spawn_broker(config: BrokerConfig) -> Arc<Broker> {
    Broker::start(BrokerSettings::new(config).unwrap())
        .await
        .unwrap()
}

/// The broker `broker-a`, with its store in the subdirectory `store` of a temporary directory.
pub struct TestBroker {
    pub broker: Arc<Broker>,
    pub directory: TempDir,
    pub admin: RecordingClient,
}

impl TestBroker {
    pub fn builder<'a>() -> TestBrokerBuilder<'a> {
        TestBrokerBuilder {
            directory: None,
            config_file: None,
            change: Box::new(|_| {}),
            clock: Arc::new(SystemClock),
            disk: Arc::new(RealDisk),
        }
    }

    pub async fn start() -> Self {
        Self::builder().start().await
    }

    pub async fn start_with(change: impl FnOnce(&mut BrokerConfig)) -> Self {
        Self::builder().config(change).start().await
    }

    /// A client with a new connection.
    pub fn client(&self) -> RecordingClient {
        RecordingClient::of(&self.broker)
    }

    /// Stops the broker in an orderly way and returns its directory.
    pub async fn stop(self) -> TempDir {
        self.admin.remoting.shutdown().await;
        self.broker.shutdown().await;
        self.directory
    }
}

#[must_use]
pub struct TestBrokerBuilder<'a> {
    directory: Option<TempDir>,
    config_file: Option<&'a str>,
    change: Box<dyn FnOnce(&mut BrokerConfig) + 'a>,
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
}

impl<'a> TestBrokerBuilder<'a> {
    /// Reuses the directory of an earlier broker.
    pub fn directory(mut self, directory: TempDir) -> Self {
        self.directory = Some(directory);
        self
    }

    pub fn config(mut self, change: impl FnOnce(&mut BrokerConfig) + 'a) -> Self {
        self.change = Box::new(change);
        self
    }

    /// Gives the broker a `-c` file with this text. The broker may write to the file.
    pub fn config_file(mut self, text: &'a str) -> Self {
        self.config_file = Some(text);
        self
    }

    pub fn clock(mut self, clock: Arc<impl Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Gives the broker a clock that is this far ahead of the machine's.
    pub fn clock_ahead(self, by: Duration) -> Self {
        let clock = AdjustableClock::default();
        clock.set_forward(by);
        self.clock(Arc::new(clock))
    }

    /// Gives the broker a disk whose file operations the test can make fail.
    pub fn disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.disk = disk;
        self
    }

    pub async fn start(self) -> TestBroker {
        let directory = self.directory.unwrap_or_else(|| TempDir::new().unwrap());
        let mut config = BrokerConfig {
            broker_cluster_name: BrokerConfig::default().broker_cluster_name,
            broker_name: "broker-a".to_owned(),
            mapped_file_size_consume_queue: 6_000,
            shutdown_drain_ms: 0,
            ..small_config(&directory.path().join("store"))
        };
        let config_path = self.config_file.map(|text| {
            let path = directory.path().join("broker.conf");
            std::fs::write(&path, text).unwrap();
            config.apply_file(&path, text.as_bytes()).unwrap();
            path
        });

        (self.change)(&mut config);
        let mut settings = BrokerSettings::new(config).unwrap();
        settings.config_path = config_path;
        let broker = Broker::start_on_disk(settings, self.clock, self.disk)
            .await
            .unwrap();
        wait_until_master(&broker).await;
        TestBroker {
            admin: RecordingClient::of(&broker),
            broker,
            directory,
        }
    }
}

/// Makes the master append all state log records that are due, and then returns the end position of
/// the log. Unlike `MessageStore::written_offset`, this position does not change until the next
/// request.
pub fn settled_log_end(broker: &Broker) -> u64 {
    broker.state.state_log.tick();
    broker.state.store.appended_offset()
}

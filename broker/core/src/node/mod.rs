//! The state of the broker process itself: its settings, its role, its statistics, and the handle
//! through which it registers with name servers.

pub mod metrics;
pub mod registrar;
pub mod role;
pub mod settings;
pub mod stats;
pub mod store_config;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use config::broker::BrokerConfig;
use config::properties::PropertiesParseError;
use memory::MemoryBudget;
use protocol::body::DataVersion;
use remoting::{ClientConfig, RemotingClient, TlsContext};
use runtime::sync::Mutex;
use store::Clock;
use tokio::sync::Notify;

use self::metrics::BrokerMetrics;
use self::registrar::NamesrvRegistrar;
use self::role::{ReplicaRole, ReplicaRoleWatch, RoleState};
use self::stats::BrokerStatsManager;
use crate::access::plain::PlainAclManager;
use crate::config_file;
use crate::node::settings::BrokerSettings;

/// The memory budget of a broker that has no memory limit. The operator requests 128 MiB for a
/// broker by default. That amount is enough for this budget, the commit log's tail cache and the
/// program itself.
const DEFAULT_MEMORY_BUDGET_BYTES: usize = 64 << 20;
/// How long a broker waits for its master to read the oneway requests that the broker has
/// forwarded. If a low quota throttles these requests, the master may leave them unread for a long
/// time. The long wait does not hide a failed master, because TCP detects that much earlier.
pub const MAX_FORWARDING_STALL: std::time::Duration = std::time::Duration::from_hours(1);

/// Why [`BrokerNode::write_config`] failed.
#[derive(Debug, thiserror::Error)]
pub enum BrokerConfigWriteError {
    #[error("the broker was started without a file")]
    NoFile,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Parse(#[from] PropertiesParseError),
}

/// The phase of the broker between start and stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum BrokerLifecyclePhase {
    /// Opening the store.
    Starting = 0,
    /// Serving all requests.
    Running = 1,
    /// Rejecting sends but still serving pulls, while the broker unregisters.
    Draining = 2,
    /// The broker is closing.
    Stopped = 3,
}

/// The identity, configuration and lifecycle state of this broker.
pub struct BrokerNode {
    /// The settings with which the broker was started.
    pub settings: BrokerSettings,
    /// The clock, which tests can replace.
    pub clock: Arc<dyn Clock>,
    /// The broker's role in its group.
    pub role: ReplicaRoleWatch,
    /// The statistics that upstream also keeps (`BrokerStatsManager`).
    pub stats: Arc<BrokerStatsManager>,
    /// Memory for the requests and unsent responses of all ports.
    pub memory: MemoryBudget,
    /// The counters that the `/metrics` endpoint exports.
    pub metrics: Arc<BrokerMetrics>,
    /// The handle through which the broker triggers a registration with the name servers.
    pub registrar: NamesrvRegistrar,
    /// Certificates, and whether connections are encrypted.
    pub tls: Arc<TlsContext>,
    /// Accounts and their permissions, if `aclEnable` is set.
    pub acl: Option<Arc<PlainAclManager>>,
    /// When the broker started, in ms since 1970.
    pub boot_timestamp: i64,
    /// When the broker started, on the monotonic clock.
    pub booted_at: Duration,
    config: ArcSwap<BrokerConfig>,
    config_version: Mutex<DataVersion>,
    /// Why this master does not serve requests yet. The reason is set while the master catches up
    /// with its slaves, or waits for one of them.
    not_serving_reason: Mutex<Option<String>>,
    /// Whether slaves may connect although this master is not registered yet. The flag is set once
    /// the master has asked its slaves for any data that the master may have lost.
    accepts_slaves: AtomicBool,
    store_host: SocketAddr,
    ha_port: u16,
    listen_address: SocketAddr,
    added_message_properties: ArcSwap<Vec<u8>>,
    unique_key_prefix: String,
    unique_key_counter: AtomicU32,
    total_memory_bytes: u64,
    phase: AtomicU8,
    open_connections: AtomicUsize,
    connection_closed: Notify,
}

/// The parts from which a [`BrokerNode`] is created.
pub struct BrokerNodeInitParams {
    /// The settings with which the broker was started.
    pub settings: BrokerSettings,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The initial role.
    pub role: RoleState,
    /// The statistics that upstream also keeps (`BrokerStatsManager`).
    pub stats: Arc<BrokerStatsManager>,
    /// The handle through which the broker triggers a registration with the name servers.
    pub registrar: NamesrvRegistrar,
    /// Certificates, and whether connections are encrypted.
    pub tls: Arc<TlsContext>,
    /// Accounts and their permissions, if `aclEnable` is set.
    pub acl: Option<Arc<PlainAclManager>>,
    /// The address on which the broker listens, with its real port.
    pub listen_address: SocketAddr,
    /// The port for replication.
    pub ha_port: u16,
}

impl BrokerNode {
    /// Creates the broker's node, in the lifecycle phase `Starting`.
    pub fn new(params: BrokerNodeInitParams) -> Self {
        let BrokerNodeInitParams {
            settings,
            clock,
            role,
            stats,
            registrar,
            tls,
            acl,
            listen_address,
            ha_port,
        } = params;

        let raw_config = &settings.raw_config;
        let store_host = SocketAddr::new(settings.advertised_ip, listen_address.port());

        // A positive `memoryBudgetBytes` sets the budget. Otherwise the budget is derived from the
        // process's memory limit. Without a limit, the default applies.
        let memory = match (
            usize::try_from(raw_config.memory_budget_bytes),
            settings.memory_limit_bytes,
        ) {
            (Ok(bytes @ 1..), _) => MemoryBudget::new(bytes),
            (_, Some(limit)) => MemoryBudget::within(limit),
            (_, None) => MemoryBudget::new(DEFAULT_MEMORY_BUDGET_BYTES),
        };

        Self {
            role: ReplicaRoleWatch::new(role),
            stats,
            memory,
            metrics: Arc::new(BrokerMetrics::default()),
            registrar,
            tls,
            acl,
            boot_timestamp: clock.now_ms(),
            booted_at: clock.monotonic(),
            config: ArcSwap::from_pointee(raw_config.clone()),
            config_version: Mutex::default(),
            not_serving_reason: Mutex::default(),
            accepts_slaves: AtomicBool::new(false),
            store_host,
            ha_port,
            listen_address,
            added_message_properties: ArcSwap::from_pointee(added_properties(raw_config)),
            unique_key_prefix: unique_key_prefix(settings.advertised_ip, clock.now_ms()),
            unique_key_counter: AtomicU32::new(0),
            total_memory_bytes: store::memory_bytes(settings.memory_limit_bytes),
            phase: AtomicU8::new(BrokerLifecyclePhase::Starting as u8),
            open_connections: AtomicUsize::new(0),
            connection_closed: Notify::new(),
            settings,
            clock,
        }
    }

    /// A new client for requests to name servers. Name servers have no users, so the client does
    /// not sign its requests.
    pub fn name_server_client(&self) -> RemotingClient {
        RemotingClient::new(ClientConfig {
            tls: Some(Arc::clone(&self.tls)),
            ..ClientConfig::default()
        })
    }

    /// A new client for requests to other brokers. The client signs its requests as this broker's
    /// own user.
    pub fn client(&self) -> RemotingClient {
        RemotingClient::new(self.client_config())
    }

    /// A new client for forwarding client requests to other brokers. It signs like
    /// [`Self::client`], and reserves `memory` for a large response before reading it.
    ///
    /// The client's unsent output consists of requests, so that output is charged to the memory
    /// pool for requests. As a result, if the other broker stops reading, this broker stops reading
    /// large requests too.
    pub fn forwarding_client(&self, memory: &MemoryBudget) -> RemotingClient {
        let mut config = self.client_config();
        let limits = &mut config.connection_limits;
        limits.forwarded_response_pool = Some(memory.responses.clone());
        limits.memory.responses = memory.requests.clone();
        limits.idle_timeout = MAX_FORWARDING_STALL;
        RemotingClient::new(config)
    }

    /// Returns a user's share of the memory budget, or the whole budget if there is no `share`.
    #[inline]
    pub fn memory_or_whole<'a>(&'a self, share: Option<&'a Arc<MemoryBudget>>) -> &'a MemoryBudget {
        share.map_or(&self.memory, Arc::as_ref)
    }

    fn client_config(&self) -> ClientConfig {
        ClientConfig {
            tls: Some(Arc::clone(&self.tls)),
            credentials: self.settings.inner_client_credentials.clone(),
            ..ClientConfig::default()
        }
    }

    /// The current configuration.
    pub fn config(&self) -> Arc<BrokerConfig> {
        self.config.load_full()
    }

    /// Changes the configuration in memory. Returns the old and the new configuration.
    pub fn change_config(
        &self,
        change: impl FnOnce(&mut BrokerConfig),
    ) -> (Arc<BrokerConfig>, Arc<BrokerConfig>) {
        let mut version = self.config_version.lock();
        let old_config = self.config.load_full();
        let mut config = BrokerConfig::clone(&old_config);
        change(&mut config);
        config.clamp();
        let new_config = Arc::new(config);

        self.config.store(Arc::clone(&new_config));
        self.added_message_properties
            .store(Arc::new(added_properties(&new_config)));
        version.next_version(self.clock.now_ms());
        (old_config, new_config)
    }

    /// The version of the configuration, which grows with each change.
    pub fn config_version(&self) -> DataVersion {
        *self.config_version.lock()
    }

    /// Writes values into the configuration file with which the broker was started. This function
    /// blocks.
    pub fn write_config<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<(), BrokerConfigWriteError> {
        let Some(path) = &self.settings.config_path else {
            return Err(BrokerConfigWriteError::NoFile);
        };

        // Hold the lock of `config_version`, so that two threads cannot write the file at the same
        // time.
        let _writing = self.config_version.lock();
        let text = std::fs::read(path)?;
        let merged = config::broker::merge_file(&text, changes)?;
        Ok(config_file::write(&store::RealDisk, path, &merged)?)
    }

    /// The name of the broker group.
    pub fn name(&self) -> &str {
        &self.settings.raw_config.broker_name
    }

    /// Whether this broker is the master of its group.
    pub fn is_master(&self) -> bool {
        self.role.role() == ReplicaRole::Master
    }

    /// Whether elections change the roles in this broker's group.
    pub fn elects_master(&self) -> bool {
        self.settings.replication_mode.elects_master()
    }

    /// The current phase.
    pub fn phase(&self) -> BrokerLifecyclePhase {
        match self.phase.load(Ordering::Acquire) {
            0 => BrokerLifecyclePhase::Starting,
            1 => BrokerLifecyclePhase::Running,
            2 => BrokerLifecyclePhase::Draining,
            _ => BrokerLifecyclePhase::Stopped,
        }
    }

    /// Enters a phase. Returns false if the broker is already in this phase or a later one.
    pub fn enter(&self, phase: BrokerLifecyclePhase) -> bool {
        self.phase.fetch_max(phase as u8, Ordering::AcqRel) < phase as u8
    }

    /// Why this master does not serve requests yet. Returns a reason only while the master catches
    /// up with its slaves, or waits for one of them.
    pub fn catch_up_reason(&self) -> Option<String> {
        self.not_serving_reason.lock().clone()
    }

    /// Sets or clears the reason why this master does not serve requests yet.
    pub fn set_catch_up_reason(&self, reason: Option<String>) {
        *self.not_serving_reason.lock() = reason;
    }

    /// Whether slaves may connect to a master that does not serve yet.
    pub fn accepts_slaves(&self) -> bool {
        self.accepts_slaves.load(Ordering::Acquire)
    }

    /// Sets whether slaves may connect while this master does not serve requests yet.
    pub fn allow_slaves(&self, is_allowed: bool) {
        self.accepts_slaves.store(is_allowed, Ordering::Release);
    }

    /// The address that the broker registers for clients: `brokerIP1:listenPort`.
    pub fn address(&self) -> String {
        let config = self.config.load();
        // Normally, register the port to which the listener is bound. But if `listenPort` was
        // changed at runtime, register the new value of `listenPort`.
        let is_port_changed =
            config.listen_port != 0 && config.listen_port != self.settings.raw_config.listen_port;
        let port = if is_port_changed {
            config.listen_port
        } else {
            self.listen_address.port()
        };
        self.settings.address_for_clients(&config, port)
    }

    /// The registered address to which slaves connect for replication.
    pub fn ha_address(&self) -> String {
        self.settings
            .address_for_brokers(&self.config.load(), self.ha_port)
    }

    /// The address (`brokerIP2:listenPort`) at which the other brokers of the group reach this
    /// broker's main port.
    pub fn address_for_brokers(&self) -> String {
        let port = self.listen_address.port();
        self.settings.address_for_brokers(&self.config.load(), port)
    }

    /// The address on which the broker listens, with its real port.
    pub fn listen_address(&self) -> SocketAddr {
        self.listen_address
    }

    /// The broker address that is written into stored messages and message ids.
    pub fn store_host(&self) -> SocketAddr {
        self.store_host
    }

    /// Properties that are added to every stored message.
    pub fn added_message_properties(&self) -> arc_swap::Guard<Arc<Vec<u8>>> {
        self.added_message_properties.load()
    }

    /// Size of the newest part of the log that is assumed to be in memory
    /// (`accessMessageInMemoryMaxRatio`).
    pub fn in_memory_bytes(&self) -> u64 {
        let ratio =
            u64::try_from(self.config.load().access_message_in_memory_max_ratio).unwrap_or(0);
        self.total_memory_bytes / 100 * ratio
    }

    /// Generates a unique key for a message whose producer has not set one. RocketMQ 4.9 does the
    /// same.
    pub fn next_unique_key(&self) -> String {
        let counter = self.unique_key_counter.fetch_add(1, Ordering::Relaxed);

        // The key has the same format as the keys that clients generate: the prefix, then eight hex
        // digits that depend on the time, then four hex digits of a counter.
        let [a, b, _, _] = (self.clock.now_ms() as u32).to_be_bytes();
        let low = self.clock.now_ms() as u16;
        format!(
            "{}{a:02X}{b:02X}{low:04X}{:04X}",
            self.unique_key_prefix, counter as u16
        )
    }

    /// Number of open connections.
    pub fn open_connections(&self) -> usize {
        self.open_connections.load(Ordering::Relaxed)
    }

    /// Counts a new connection.
    pub fn connection_opened(&self) {
        self.open_connections.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a closed connection.
    pub fn connection_closed(&self) {
        self.open_connections.fetch_sub(1, Ordering::Relaxed);
        self.connection_closed.notify_waiters();
    }

    /// Waits until all connections are closed.
    pub async fn wait_connections_closed(&self) {
        loop {
            let closed = self.connection_closed.notified();
            if self.open_connections() == 0 {
                return;
            }
            closed.await;
        }
    }
}

/// Encodes the properties that the broker adds to every message. The byte 0x01 separates a name
/// from its value, and the byte 0x02 ends a property.
fn added_properties(config: &BrokerConfig) -> Vec<u8> {
    format!(
        "MSG_REGION\u{1}{}\u{2}TRACE_ON\u{1}{}\u{2}CLUSTER\u{1}{}\u{2}",
        config.region_id, config.trace_on, config.broker_cluster_name
    )
    .into_bytes()
}

/// Returns the prefix of the unique keys that this process generates. The prefix consists of the IP
/// address, the process id and the start time, in hex.
fn unique_key_prefix(ip: IpAddr, boot_timestamp: i64) -> String {
    let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02X}")).collect::<String>();
    let ip = match ip {
        IpAddr::V4(ip) => hex(&ip.octets()),
        IpAddr::V6(ip) => hex(&ip.octets()),
    };
    // Java clients put a hash of their class loader into this part of the prefix. The broker uses
    // its start time instead, so that two processes with the same process id get different
    // prefixes.
    let start = (boot_timestamp / 1000) as u32;
    format!("{ip}{:04X}{start:08X}", std::process::id() as u16)
}

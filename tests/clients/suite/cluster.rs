//! A name server and its brokers, as processes.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::process::Command;
use std::sync::{Arc, LazyLock};

use admin::AdminClient;
use harness::{admin_client, free_port};
use tokio::runtime::Runtime;

use crate::programs::{self, BROKER_CLASS, JAVA_CLIENT_CLASS, NAME_SERVER_CLASS};
use crate::sandbox::Sandbox;
use crate::settings::{Implementation, SETTINGS};
use crate::setup::program_directory;

pub(crate) const CLUSTER_NAME: &str = "clients";
pub(crate) const SMALL_COMMIT_LOG_FILE_BYTES: u32 = 64 << 20;
const DLEDGER_MEMBERS: u8 = 3;

/// Blocks until `request` has completed. Use this for requests that are made with
/// [`Cluster::admin`].
pub(crate) fn block_on<T>(request: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    RUNTIME.block_on(request)
}

/// Returns a free address for a server. Each of our servers gets its own loopback address, as if it
/// had its own machine.
fn free_address(implementation: Implementation) -> SocketAddrV4 {
    let port = free_port();
    let [high, low] = port.to_be_bytes();
    let host = match implementation {
        Implementation::Ours => Ipv4Addr::new(127, high, low, 1),
        Implementation::Apache { .. } => Ipv4Addr::LOCALHOST,
    };
    SocketAddrV4::new(host, port)
}

pub(crate) struct BrokerSpec {
    /// The name of the server's process. The store, the configuration file and the logs are named
    /// after it.
    pub(crate) process_name: String,
    pub(crate) address: SocketAddrV4,
    properties: BTreeMap<&'static str, String>,
}

impl BrokerSpec {
    pub(crate) fn set(mut self, key: &'static str, value: impl Display) -> Self {
        self.properties.insert(key, value.to_string());
        self
    }

    /// Enables the broker features that the client scenarios need.
    pub(crate) fn with_client_features(self) -> Self {
        self.set("transactionCheckInterval", 5000)
            .set("recallMessageEnable", true)
            .set("enablePropertyFilter", true)
    }

    pub(crate) fn with_light_queues(self) -> Self {
        self.set("enableLmq", true).set("enableMultiDispatch", true)
    }

    pub(crate) fn with_grpc(self) -> Self {
        self.set("grpcServerPort", free_port())
    }

    /// Makes the broker the member `n{index}` of its dledger group. `peers` is the value of
    /// `dLegerPeers`.
    pub(crate) fn with_dledger(mut self, index: usize, peers: &str) -> Self {
        for key in [
            "brokerId",
            "brokerRole",
            "flushDiskType",
            "storePathCommitLog",
        ] {
            self.properties.remove(key);
        }
        let group = self.properties["brokerName"].clone();
        self.set("enableDLegerCommitLog", true)
            .set("dLegerGroup", group)
            .set("dLegerPeers", peers)
            .set("dLegerSelfId", format!("n{index}"))
    }

    /// Returns `HOST:PORT:GRPCPORT`, the form that the clients take. Without gRPC, the last port is
    /// 0.
    pub(crate) fn endpoint(&self) -> String {
        let grpc_port = self.properties.get("grpcServerPort");
        format!("{}:{}", self.address, grpc_port.map_or("0", String::as_str))
    }

    pub(crate) fn config_text(&self) -> String {
        self.properties
            .iter()
            .map(|(key, value)| format!("{key}={value}\n"))
            .collect()
    }
}

pub(crate) struct Cluster {
    pub(crate) sandbox: Arc<Sandbox>,
    pub(crate) name_server: String,
    pub(crate) admin: AdminClient,
    pub(crate) brokers: Vec<BrokerSpec>,
    broker_implementation: Implementation,
}

impl Cluster {
    /// Starts the name server of a cluster that has no brokers yet.
    pub(crate) fn new(
        sandbox: &Arc<Sandbox>,
        name_server: Implementation,
        brokers: Implementation,
    ) -> Self {
        Self::with_name_server_keys(sandbox, name_server, brokers, "")
    }

    /// Like [`Self::new`], with `keys` as additional lines of the name server's configuration file.
    pub(crate) fn with_name_server_keys(
        sandbox: &Arc<Sandbox>,
        name_server: Implementation,
        brokers: Implementation,
        keys: &str,
    ) -> Self {
        let address = free_address(name_server);
        let name = format!("namesrv-{}", address.port());
        let mut config = format!("{keys}listenPort={}\n", address.port());
        let mut command = match name_server {
            Implementation::Ours => {
                let host = address.ip();
                let http_port = free_port();
                let files = sandbox.path(&name);
                config += &format!(
                    "bindAddress={host}\nhttpPort={http_port}\n\
                     kvConfigPath={files}.json\nconfigStorePath={files}.properties\n"
                );
                Command::new(program_directory().join("mqnamesrv"))
            }
            Implementation::Apache { version } => {
                programs::apache_server(sandbox, version, NAME_SERVER_CLASS)
            }
        };
        command.args(["-c", &sandbox.write(&format!("conf/{name}.conf"), &config)]);
        sandbox.start_server(&name, command);
        sandbox.wait_for("the name server listens", || TcpStream::connect(address));
        Self {
            sandbox: Arc::clone(sandbox),
            name_server: address.to_string(),
            admin: block_on(async { admin_client(address.to_string()) }),
            brokers: Vec::new(),
            broker_implementation: brokers,
        }
    }

    pub(crate) fn ours(sandbox: &Arc<Sandbox>) -> Self {
        Self::new(sandbox, Implementation::Ours, Implementation::Ours)
    }

    pub(crate) fn two_masters(sandbox: &Arc<Sandbox>) -> Self {
        let mut cluster = Self::new(sandbox, SETTINGS.name_server, SETTINGS.servers);
        cluster.start(["broker-a", "broker-b"].map(|name| {
            let broker = cluster
                .broker(name, 0)
                .with_client_features()
                .with_light_queues();
            match SETTINGS.servers {
                Implementation::Ours => broker.with_grpc(),
                Implementation::Apache { .. } => broker,
            }
        }));
        cluster
    }

    /// A broker for [`Self::start`]: a master if `id` is 0, and otherwise a slave.
    pub(crate) fn broker(&self, name: &str, id: u8) -> BrokerSpec {
        let address = free_address(self.broker_implementation);
        let process_name = format!("{name}-{id}");
        let store = self.sandbox.path(&process_name);
        let broker = BrokerSpec {
            process_name,
            address,
            properties: BTreeMap::new(),
        }
        .set("brokerClusterName", CLUSTER_NAME)
        .set("brokerName", name)
        .set("brokerId", id)
        .set("brokerRole", if id == 0 { "ASYNC_MASTER" } else { "SLAVE" })
        .set("flushDiskType", "ASYNC_FLUSH")
        .set("brokerIP1", address.ip())
        .set("listenPort", address.port())
        .set("haListenPort", address.port() + 1)
        .set("namesrvAddr", &self.name_server)
        .set("storePathCommitLog", format!("{store}/commitlog"))
        .set("storePathRootDir", store);

        match self.broker_implementation {
            Implementation::Ours => broker
                .set("bindAddress", address.ip())
                .set("httpPort", free_port()),
            Implementation::Apache { .. } => {
                broker.set("mappedFileSizeCommitLog", SMALL_COMMIT_LOG_FILE_BYTES)
            }
        }
    }

    /// `broker-a` with a slave, and `broker-b`, in this order.
    pub(crate) fn two_masters_and_a_slave(&self) -> [BrokerSpec; 3] {
        [("broker-a", 0), ("broker-a", 1), ("broker-b", 0)].map(|(name, id)| self.broker(name, id))
    }

    /// Starts brokers, and waits until all are registered.
    pub(crate) fn start(&mut self, brokers: impl IntoIterator<Item = BrokerSpec>) {
        for broker in brokers {
            let mut command = match self.broker_implementation {
                Implementation::Ours => Command::new(program_directory().join("mqbroker")),
                Implementation::Apache { version } => {
                    programs::apache_server(&self.sandbox, version, BROKER_CLASS)
                }
            };
            let file = format!("conf/{}.conf", broker.process_name);
            command.args(["-c", &self.sandbox.write(&file, &broker.config_text())]);
            self.sandbox.start_server(&broker.process_name, command);
            self.brokers.push(broker);
        }

        self.sandbox.wait_for("the brokers are registered", || {
            block_on(self.admin.cluster_info()).is_ok_and(|info| {
                let groups = info.broker_addr_table.values();
                let registered: Vec<_> = groups
                    .flat_map(|group| group.broker_addrs.values())
                    .collect();
                self.brokers
                    .iter()
                    .all(|broker| registered.contains(&&broker.address.to_string()))
            })
        });
    }

    /// Starts a dledger group, and waits for its first election.
    pub(crate) fn start_dledger_group(&mut self, name: &str) {
        let members: Vec<_> = (0..DLEDGER_MEMBERS)
            .map(|id| self.broker(name, id))
            .enumerate()
            .collect();
        let peers: Vec<_> = members
            .iter()
            .map(|(index, member)| format!("n{index}-{}:{}", member.address.ip(), free_port()))
            .collect();
        self.start(members.into_iter().map(|(index, member)| {
            member
                .with_dledger(index, &peers.join(";"))
                .with_light_queues()
                .with_grpc()
                .set("slaveReadEnable", true)
                .set("recallMessageEnable", true)
        }));
        self.wait_for_master(name);
    }

    pub(crate) fn wait_for_master(&self, name: &str) -> &BrokerSpec {
        self.sandbox.wait_for(&format!("{name} has a master"), || {
            let info = block_on(self.admin.cluster_info()).ok()?;
            let master = info.broker_addr_table.get(name)?.broker_addrs.get(&0)?;
            self.brokers
                .iter()
                .find(|broker| broker.address.to_string() == *master)
        })
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = String> {
        self.brokers.iter().map(BrokerSpec::endpoint)
    }

    /// Returns the command that runs the test client `Main.java` in one of its modes against this
    /// cluster. The client keeps its files in `sandbox`.
    pub(crate) fn java_client(
        &self,
        sandbox: &Sandbox,
        version: &str,
        jvm_options: &[&str],
        mode: &str,
    ) -> Command {
        let is_ours = self.broker_implementation == Implementation::Ours;
        let mut command = programs::java_client(sandbox, version);
        command
            .arg(format!("-Drocketcluster.servers={is_ours}"))
            .args(jvm_options)
            .args([JAVA_CLIENT_CLASS, mode, "--namesrv", &self.name_server]);
        command
    }

    pub(crate) fn go_client(&self) -> Command {
        let mut command = programs::go("go");
        command.args(["-namesrv", &self.name_server]);
        command
    }
}

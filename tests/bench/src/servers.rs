//! Starts the servers for one side of a benchmark comparison: either upstream's servers from Maven
//! Central, or ours. A side can run a single broker, a master with a slave, a pair in controller
//! mode, or a dledger group.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use admin::AdminClient;
use anyhow::{Context, Result, bail, ensure};
use bench::load;
use protocol::body::DLedgerState;
use protocol::{RemotingCommand, request_code};
use remoting::RemotingClient;
use rustix::process::{Pid, Signal, kill_process};

const START_TIMEOUT: Duration = Duration::from_secs(180);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a server may take to shut down, like the grace period of a pod. The period is long
/// because a former master forwards requests for up to half a minute before it exits.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// The Maven POM that lists upstream's servers. This POM and the proxy's POM are embedded in the
/// program, so that the benchmark also works outside a checkout of the repository.
const POM: &str = include_str!("../java/pom.xml");
const PROXY_POM: &str = include_str!("../java/proxy.xml");
const DEFAULT_CLIENTS: &str = include_str!("../java/DefaultClients.java");
/// The version of Apache RocketMQ in [`POM`].
pub(super) const VERSION_4: &str = "4.9.7";
/// The version of Apache RocketMQ for the features that 4.9 lacks, such as controller mode.
pub(super) const VERSION_5: &str = "5.5.0";
/// The timeout for an election, and for all members to rejoin after it.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(180);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Distance between the ports of two name servers of one side.
const NAME_SERVER_STEP: u16 = 10;
/// Distance from a name server's port to that of its controller.
const CONTROLLER_PORT: u16 = 2;
/// The number of brokers in a dledger group. It is also the number of name servers in controller
/// mode.
const MEMBERS: usize = 3;
/// Distance between the ports of two brokers of one side.
const PORT_STEP: u16 = 100;
/// Distance from a broker's main port to the port on which it talks to the other members of its
/// dledger group.
const GROUP_PORT: u16 = 30;
/// Upstream's main classes.
const NAME_SERVER_CLASS: &str = "org.apache.rocketmq.namesrv.NamesrvStartup";
const BROKER_CLASS: &str = "org.apache.rocketmq.broker.BrokerStartup";
/// The OpenSSL binding for Netty 4.1.65, the Netty version in upstream 4.9.7. With this binding,
/// upstream uses OpenSSL instead of Java's TLS.
const OPENSSL: &str = "io.netty:netty-tcnative-boringssl-static:2.0.39.Final";
/// The file with the TLS settings in a broker's directory.
const TLS_FILE: &str = "tls.properties";
/// Distance from a broker's port to its port for HTTP.
const HTTP_PORT: u16 = 2;
/// Distance from the name server's port to that of the console.
const CONSOLE_PORT: u16 = 4;
/// Distance from a broker's port to its gRPC port. Upstream's proxy also needs [`PROXY_PORT`].
const GRPC_PORT: u16 = 40;
const PROXY_PORT: u16 = 41;

/// The Apache RocketMQ servers against which a benchmark run compares our servers.
#[derive(Debug, Default)]
pub(super) struct Upstream {
    /// The version for the scenarios that do not require [`VERSION_5`].
    pub(super) version: String,
    /// The directory into which the jars of upstream's servers are downloaded.
    pub(super) cache: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BrokerImplementation {
    Original,
    /// Our own broker in another mode, which serves as the baseline of the comparison.
    Baseline,
    /// Another build of our broker, from ROCKETCLUSTER_EARLIER_BIN.
    EarlierBuild,
    Ours,
}

impl BrokerImplementation {
    /// Ports of the first broker and of the name server.
    fn ports(self) -> (u16, u16) {
        match self {
            Self::Original => (12911, 12876),
            Self::Baseline | Self::EarlierBuild => (14911, 14876),
            Self::Ours => (13911, 13876),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BenchDeploymentMode {
    Alone,
    /// One broker with a gRPC port. The upstream side uses version 5.5.0, and runs its proxy in the
    /// broker's process.
    Grpc,
    /// One broker with a certificate. Upstream encrypts with OpenSSL, which is faster than Java's
    /// own TLS.
    Tls,
    /// One broker with lite topics. The upstream side uses version 5.5.0, the first that supports
    /// them.
    Lite,
    /// This many masters, each with its own broker name. The benchmark supports this mode only for
    /// our servers.
    Masters(usize),
    /// A master with one slave. With `sync`, sends wait for the slave.
    Slave {
        sync: bool,
    },
    /// A dledger group of three.
    Dledger,
    /// Two brokers whose master is elected by three name servers. With `sync`, sends wait for the
    /// slave.
    Controller {
        sync: bool,
    },
}

impl BenchDeploymentMode {
    fn brokers(self) -> usize {
        match self {
            Self::Alone | Self::Grpc | Self::Tls | Self::Lite => 1,
            Self::Masters(brokers) => brokers,
            Self::Slave { .. } | Self::Controller { .. } => 2,
            Self::Dledger => MEMBERS,
        }
    }

    fn has_controller(self) -> bool {
        matches!(self, Self::Controller { .. })
    }

    fn name_server_ports(self, side: BrokerImplementation) -> impl Iterator<Item = u16> {
        let count = if self.has_controller() { MEMBERS } else { 1 };
        (0..count as u16).map(move |n| side.ports().1 + NAME_SERVER_STEP * n)
    }

    /// Returns the addresses of the name servers, with `distance` added to each port number.
    fn name_servers(self, side: BrokerImplementation, distance: u16) -> Vec<String> {
        self.name_server_ports(side)
            .map(|port| format!("127.0.0.1:{}", port + distance))
            .collect()
    }
}

/// The name servers and brokers of one side.
pub(super) struct BenchCluster {
    name_servers: Vec<Child>,
    brokers: Vec<Child>,
    /// The command that started each broker.
    commands: Vec<Command>,
    mode: BenchDeploymentMode,
    dir: PathBuf,
    pub(super) side: BrokerImplementation,
    /// The broker that accepts sends.
    pub(super) broker: SocketAddr,
    at: usize,
    /// How long the last broker took to start, measured from the launch of its process. Our broker
    /// counts as started when it has registered, and upstream's broker when its port is open.
    pub(super) started_in: Duration,
}

impl BenchCluster {
    /// Starts [`super::floor`] in the place of each broker of this mode.
    pub(super) fn floor(dir: &Path, mode: BenchDeploymentMode) -> Result<Self> {
        let side = BrokerImplementation::Baseline;
        let address =
            |n: usize| SocketAddr::from(([127, 0, 0, 1], side.ports().0 + PORT_STEP * n as u16));
        let mut floor = Self {
            name_servers: Vec::new(),
            brokers: Vec::new(),
            commands: Vec::new(),
            mode,
            dir: dir.to_owned(),
            side,
            broker: address(0),
            at: 0,
            started_in: Duration::ZERO,
        };

        // Start the master last, because it connects to the replicas.
        for n in (0..mode.brokers()).rev() {
            let (role, listen) = match (n, mode) {
                (0, BenchDeploymentMode::Grpc) => ("grpc", floor.grpc()),
                (0, _) => ("remoting", address(n)),
                _ => ("replica", address(n)),
            };
            let home = dir.join(format!("b{n}"));
            fs::create_dir_all(&home)?;
            let mut command = Command::new(std::env::current_exe()?);
            command
                .args(["floor", &listen.to_string()])
                .arg(home.join("commitlog"))
                .arg(role);
            if n == 0 {
                command.args((1..mode.brokers()).map(|replica| address(replica).to_string()));
            }
            floor
                .brokers
                .insert(0, start_broker(&mut command, &home, &|_| listens(listen))?);
        }

        Ok(floor)
    }

    /// Process id of the broker that accepts sends.
    pub(super) fn broker_pid(&self) -> u32 {
        self.brokers[self.at].id()
    }

    /// Returns the process ids of all brokers. With replication, the cost of a message must be
    /// summed over all these processes.
    pub(super) fn broker_pids(&self) -> Vec<u32> {
        self.brokers.iter().map(Child::id).collect()
    }

    /// What the broker that accepts sends has logged.
    pub(super) fn log(&self) -> Result<String> {
        let log = self.dir.join(format!("b{}", self.at)).join("log");
        fs::read_to_string(&log).with_context(|| format!("reading {}", log.display()))
    }

    /// Starts a console for these servers.
    pub(super) fn console(&self) -> Result<ConsoleProcess> {
        let name_server = self.side.ports().1;
        let port = name_server + CONSOLE_PORT;
        let mut command = rocketcluster_command("rocketctl")?;
        command.args(["-n", &format!("127.0.0.1:{name_server}"), "console"]);
        command.args(["--listen", &format!("127.0.0.1:{port}")]);
        let log = self.dir.join("console.log");
        let up = |_: &Path| listens(([127, 0, 0, 1], port).into());
        let process = start_with(&mut command, &log, &up)?;
        Ok(ConsoleProcess { process, port })
    }

    /// Returns the number of requests that all brokers have received, except those that transfer
    /// messages.
    pub(super) fn requests(&self) -> Result<u64> {
        let mut sum = 0;
        for broker in self.brokers() {
            let page = http_get(broker.port() + HTTP_PORT, "/metrics")?;
            for line in String::from_utf8_lossy(&page).lines() {
                if line.starts_with("rocketmq_broker_requests_total") {
                    let count = line.rsplit(' ').next().unwrap_or_default();
                    sum += count.parse::<u64>().with_context(|| line.to_owned())?;
                }
            }
        }
        Ok(sum)
    }

    /// Returns the store directory of the broker that accepts sends.
    pub(super) fn store(&self) -> PathBuf {
        self.dir.join(format!("b{}", self.at)).join("store")
    }

    /// Pauses or resumes all server processes of this side of the comparison. While the other side
    /// is measured, the paused processes use no CPU but stay warmed up. This function does nothing
    /// in controller mode and for our dledger group, because pausing the servers would cause an
    /// election.
    pub(super) fn freeze(&self, frozen: bool) -> Result<()> {
        let is_ours = self.side != BrokerImplementation::Original;
        if self.mode.has_controller() || is_ours && self.mode == BenchDeploymentMode::Dledger {
            return Ok(());
        }
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        for child in self.brokers.iter().chain(&self.name_servers) {
            signal_to(child, signal)?;
        }
        Ok(())
    }

    /// Where the broker serves gRPC in [`BenchDeploymentMode::Grpc`].
    pub(super) fn grpc(&self) -> SocketAddr {
        SocketAddr::new(self.broker.ip(), self.broker.port() + GRPC_PORT)
    }

    /// Addresses of all brokers, in the order of their directories.
    pub(super) fn brokers(&self) -> Vec<SocketAddr> {
        let first = self.side.ports().0;
        (0..self.brokers.len())
            .map(|n| ([127, 0, 0, 1], first + PORT_STEP * n as u16).into())
            .collect()
    }

    /// Kills the broker that accepts sends with SIGKILL.
    pub(super) fn kill(&mut self) -> Result<()> {
        let broker = &mut self.brokers[self.at];
        broker.kill()?;
        broker.wait()?;
        Ok(())
    }

    /// Restarts our broker on the same store after it was killed. Returns how long the broker took
    /// to register.
    pub(super) fn restart(&mut self) -> Result<Duration> {
        let at = self.at;
        let dir = self.dir.join(format!("b{at}"));
        fs::remove_file(dir.join("log"))?;
        let began = Instant::now();
        let mut broker = rocketcluster_command("mqbroker")?;
        broker.arg("-c").arg(dir.join("conf"));
        self.brokers[at] = start_broker(&mut broker, &dir, &|log| registered(log, self.side, at))?;
        Ok(began.elapsed())
    }

    /// Stops the master with this signal, and starts its process again after `delay`. Does not wait
    /// until the restarted broker serves requests.
    pub(super) fn restart_master(&mut self, signal: Signal, delay: Duration) -> Result<()> {
        let master = &mut self.brokers[self.at];
        signal_to(master, signal)?;
        reap(master, Instant::now() + GRACE_PERIOD);
        std::thread::sleep(delay);
        // The restarted process writes its output to the same file as before.
        *master = self.commands[self.at].spawn()?;
        Ok(())
    }

    /// Waits until there is a master whose epoch or term is at least `least_epoch`, and all other
    /// members are in sync with it. Records that master as the broker that accepts sends, and
    /// returns its epoch.
    ///
    /// Trial sends cannot identify the master. Our slaves and followers accept sends too, and
    /// forward them to the master.
    pub(super) fn wait_for_election(&mut self, least_epoch: u64) -> Result<u64> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (at, epoch) = runtime.block_on(async {
            let admin = AdminClient::new(RemotingClient::default(), "");
            let end = Instant::now() + ELECTION_TIMEOUT;
            while Instant::now() < end {
                let master = if self.mode.has_controller() {
                    self.complete_controller_master(&admin).await
                } else {
                    self.complete_dledger_leader(&admin).await
                };
                if let Some(master) = master.filter(|(_, epoch)| *epoch >= least_epoch) {
                    return Ok(master);
                }
                tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
            }
            bail!("the group has no master with all members in sync after {ELECTION_TIMEOUT:?}")
        })?;
        (self.at, self.broker) = (at, self.brokers()[at]);
        Ok(epoch)
    }

    /// Returns the index and epoch of the master in controller mode, if all members are in sync.
    async fn complete_controller_master(&self, admin: &AdminClient) -> Option<(usize, u64)> {
        for controller in self.mode.name_servers(self.side, CONTROLLER_PORT) {
            let request = RemotingCommand::request(request_code::CONTROLLER_GET_REPLICA_INFO)
                .with_ext("brokerName", "bench");
            // Only the leader of the controllers answers.
            let Ok(response) = admin.call(&controller, request).await else {
                continue;
            };
            let body: serde_json::Value = serde_json::from_slice(&response.body).ok()?;
            let master: SocketAddr = response.ext("masterAddress")?.parse().ok()?;
            let at = self.brokers().iter().position(|broker| *broker == master)?;
            let epoch = response.ext("masterEpoch")?.parse().ok()?;
            let is_complete = body["syncStateSet"].as_array()?.len() == self.brokers.len();
            return is_complete.then_some((at, epoch));
        }
        None
    }

    /// Returns the index and term of the leader of our dledger group, if all members are in sync.
    async fn complete_dledger_leader(&self, admin: &AdminClient) -> Option<(usize, u64)> {
        for (at, broker) in self.brokers().iter().enumerate() {
            if let Ok(status) = admin.dledger_status(&broker.to_string()).await
                && status.state == DLedgerState::Leader
                && status.members.len() == MEMBERS
                && status.members.iter().all(|m| m.recently_active && m.sure)
            {
                return Some((at, status.term.unsigned_abs()));
            }
        }
        None
    }

    /// Returns the command that runs `java/DefaultClients.java` against this cluster's name
    /// servers, with the client library of [`VERSION_5`].
    pub(super) fn default_clients(&self, cache: &Path) -> Result<Command> {
        let source = self.dir.join("DefaultClients.java");
        fs::write(&source, DEFAULT_CLIENTS)?;
        let jars = server_jars(cache, VERSION_5)?;
        let home = self.dir.join("clients");
        let mut command = java(&jars, &home, "256m", None, &source.to_string_lossy())?;
        command.arg(self.mode.name_servers(self.side, 0).join(";"));
        Ok(command)
    }
}

impl Drop for BenchCluster {
    fn drop(&mut self) {
        let all = || self.brokers.iter().rev().chain(&self.name_servers);
        for child in all() {
            let _ = signal_to(child, Signal::CONT);
            let _ = signal_to(child, Signal::TERM);
        }
        let end = Instant::now() + STOP_TIMEOUT;
        for child in self.brokers.iter_mut().chain(&mut self.name_servers) {
            reap(child, end);
        }
        // Delete the stores, which would otherwise fill the disk.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn reap(child: &mut Child, end: Instant) {
    while matches!(child.try_wait(), Ok(None)) {
        if Instant::now() > end {
            let _ = child.kill();
            let _ = child.wait();
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn signal_to(child: &Child, signal: Signal) -> Result<()> {
    let pid = i32::try_from(child.id())
        .ok()
        .and_then(Pid::from_raw)
        .context("a process id")?;
    // `SRCH` means that the process has already ended, so it needs no signal.
    match kill_process(pid, signal) {
        Err(rustix::io::Errno::SRCH) => Ok(()),
        done => Ok(done?),
    }
}

fn listens(at: SocketAddr) -> bool {
    TcpStream::connect_timeout(&at, Duration::from_millis(200)).is_ok()
}

fn wait_for(child: &mut Child, log: &Path, up: impl Fn() -> bool) -> Result<()> {
    let end = Instant::now() + START_TIMEOUT;
    while !up() {
        if let Some(status) = child.try_wait()? {
            bail!(
                "the server ended with {status}: {}",
                fs::read_to_string(log)
                    .unwrap_or_default()
                    .lines()
                    .last()
                    .unwrap_or("its log is empty")
            );
        }
        ensure!(
            Instant::now() < end,
            "the server is not up after {START_TIMEOUT:?}; its log is {}",
            log.display()
        );
        std::thread::sleep(Duration::from_millis(1));
    }

    Ok(())
}

fn spawn(command: &mut Command, log: &Path) -> Result<Child> {
    let file = File::create(log).with_context(|| format!("creating {}", log.display()))?;
    command
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file);
    command
        .spawn()
        .with_context(|| format!("starting {:?}", command.get_program()))
}

fn broker_conf(
    side: BrokerImplementation,
    mode: BenchDeploymentMode,
    n: usize,
    home: &Path,
    extra: &str,
) -> String {
    let store = home.join("store");
    let tls = home.join(TLS_FILE);
    let first = side.ports().0;
    let name_servers = mode.name_servers(side, 0).join(";");
    let port_of = |n: usize| first + PORT_STEP * n as u16;
    let port = port_of(n);
    let name = match mode {
        BenchDeploymentMode::Masters(_) => format!("bench-{n}"),
        _ => "bench".to_owned(),
    };
    let mut conf = format!(
        "brokerClusterName=bench\nbrokerName={name}\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort={port}\nhaListenPort={}\nnamesrvAddr={name_servers}\nstorePathRootDir={}\nautoCreateTopicEnable=true\n",
        port + 1,
        store.display()
    );

    if side != BrokerImplementation::Original {
        conf += &format!("httpPort={}\n", port + HTTP_PORT);
        if mode == BenchDeploymentMode::Grpc {
            conf += &format!("grpcServerPort={}\n", port + GRPC_PORT);
        }
    }

    let (id, role) = match (mode, n) {
        (BenchDeploymentMode::Slave { .. }, 1) => (1, "SLAVE"),
        (BenchDeploymentMode::Slave { sync: true }, _) => (0, "SYNC_MASTER"),
        (BenchDeploymentMode::Controller { .. }, _) => (-1, "SLAVE"),
        _ => (0, "ASYNC_MASTER"),
    };
    conf += &format!("brokerId={id}\nbrokerRole={role}\n");
    if mode == BenchDeploymentMode::Tls && side != BrokerImplementation::Original {
        conf += &format!("tlsConfigFile={}\n", tls.display());
    }

    if mode == BenchDeploymentMode::Dledger {
        let peers: Vec<String> = (0..MEMBERS)
            .map(|n| format!("n{n}-127.0.0.1:{}", port_of(n) + GROUP_PORT))
            .collect();
        conf += &format!(
            "enableDLegerCommitLog=true\ndLegerGroup=bench\ndLegerSelfId=n{n}\ndLegerPeers={}\n",
            peers.join(";")
        );
    }

    if let BenchDeploymentMode::Controller { sync } = mode {
        conf += &format!(
            "enableControllerMode=true\ncontrollerAddr={}\nbrokerIP2=127.0.0.1\ntotalReplicas={}\nallAckInSyncStateSet={sync}\n",
            mode.name_servers(side, CONTROLLER_PORT).join(";"),
            mode.brokers()
        );
    }

    conf + extra
}

fn name_server_conf(
    side: BrokerImplementation,
    mode: BenchDeploymentMode,
    (n, port): (usize, u16),
    home: &Path,
) -> String {
    let mut conf = format!("listenPort={port}\n");
    if side != BrokerImplementation::Original {
        conf += &format!(
            "bindAddress=127.0.0.1\nhttpPort=0\nkvConfigPath={}\n",
            home.join("kv.json").display()
        );
    }

    if mode.has_controller() {
        let peers = mode.name_servers(side, CONTROLLER_PORT).into_iter();
        let peers: Vec<String> = (0..)
            .zip(peers)
            .map(|(k, at)| format!("n{k}-{at}"))
            .collect();
        conf += &format!(
            "enableControllerInNamesrv=true\ncontrollerDLegerGroup=bench\ncontrollerDLegerSelfId=n{n}\ncontrollerDLegerPeers={}\ncontrollerStorePath={}\n",
            peers.join(";"),
            home.join("controller").display()
        );
    }

    conf
}

/// The command for one of our programs, from ROCKETCLUSTER_BIN or from the directory of this
/// program.
fn rocketcluster_command(name: &str) -> Result<Command> {
    let directory = match std::env::var_os("ROCKETCLUSTER_BIN") {
        Some(directory) => PathBuf::from(directory),
        None => std::env::current_exe()?.with_file_name(""),
    };
    let program = directory.join(name);
    ensure!(
        program.is_file(),
        "{} does not exist. Build it with `cargo build --release -p broker -p namesrv -p rocketctl`, or set ROCKETCLUSTER_BIN to its directory",
        program.display()
    );
    Ok(Command::new(program))
}

/// Returns whether our broker has registered with the name servers. An open port or the log line
/// `boot success` does not prove that, so this function also checks the broker's readiness.
fn registered(log: &Path, side: BrokerImplementation, n: usize) -> bool {
    fs::read_to_string(log)
        .unwrap_or_default()
        .contains("boot success")
        && ready(side.ports().0 + PORT_STEP * n as u16 + HTTP_PORT)
}

/// Starts the name servers and brokers of one side, and returns when the brokers accept sends. Each
/// server gets its own subdirectory of `dir`. `dir` is deleted when the cluster is dropped. `wrap`
/// is prepended to the command line of our broker.
pub(super) fn start(
    side: BrokerImplementation,
    mode: BenchDeploymentMode,
    dir: &Path,
    upstream: &Upstream,
    extra: &str,
) -> Result<BenchCluster> {
    start_under(&[], side, mode, dir, upstream, extra)
}

pub(super) fn start_under(
    wrap: &[String],
    side: BrokerImplementation,
    mode: BenchDeploymentMode,
    dir: &Path,
    upstream: &Upstream,
    extra: &str,
) -> Result<BenchCluster> {
    let (first, name_server_port) = side.ports();
    let cache = &upstream.cache;
    let jars = match side {
        BrokerImplementation::Original if mode == BenchDeploymentMode::Grpc => {
            upstream_jars(&cache.join("original-proxy-5.5.0"), PROXY_POM)?
        }
        BrokerImplementation::Original
            if mode.has_controller() || mode == BenchDeploymentMode::Lite =>
        {
            server_jars(cache, VERSION_5)?
        }
        BrokerImplementation::Original => server_jars(cache, &upstream.version)?,
        _ => PathBuf::new(),
    };
    let dir_of = |what: &str| -> Result<PathBuf> {
        let dir = dir.join(what);
        fs::create_dir_all(&dir)?;
        Ok(dir)
    };
    let command = |name: &str, heap: &str, class: &str, dir: &Path| match side {
        BrokerImplementation::Original => java(&jars, dir, heap, None, class),
        BrokerImplementation::EarlierBuild => {
            let directory = std::env::var_os("ROCKETCLUSTER_EARLIER_BIN");
            let directory = directory.context("set ROCKETCLUSTER_EARLIER_BIN to the directory with mqbroker and mqnamesrv of the other build")?;
            Ok(Command::new(Path::new(&directory).join(name)))
        }
        _ => rocketcluster_command(name),
    };

    // From here on, an error drops `servers`, which stops the processes that were started.
    let mut servers = BenchCluster {
        name_servers: Vec::new(),
        brokers: Vec::new(),
        commands: Vec::new(),
        mode,
        dir: dir.to_owned(),
        side,
        broker: ([127, 0, 0, 1], first).into(),
        at: 0,
        started_in: Duration::ZERO,
    };
    for (n, port) in mode.name_server_ports(side).enumerate() {
        let home = dir_of(&format!("namesrv{n}"))?;
        let conf = home.join("conf");
        fs::write(&conf, name_server_conf(side, mode, (n, port), &home))?;
        let mut name_server = command("mqnamesrv", "256m", NAME_SERVER_CLASS, &home)?;
        let up = |_: &Path| listens(([127, 0, 0, 1], port).into());
        let started = start_with(name_server.arg("-c").arg(conf), &home.join("log"), &up)?;
        servers.name_servers.push(started);
    }
    for n in 0..mode.brokers() {
        let home = dir_of(&format!("b{n}"))?;
        fs::write(home.join("conf"), broker_conf(side, mode, n, &home, extra))?;
        let port = first + PORT_STEP * n as u16;
        let heap = if mode.brokers() == 1 { "2g" } else { "1g" };
        let conf = home.join("conf");
        if mode == BenchDeploymentMode::Tls {
            write_certificate(&home)?;
        }

        let mut broker = match (side, mode) {
            (BrokerImplementation::Original, BenchDeploymentMode::Grpc) => {
                proxy(&jars, &home, heap, port, name_server_port)?
            }
            _ => {
                let mut broker = match (side, mode) {
                    (BrokerImplementation::Original, BenchDeploymentMode::Tls) => {
                        with_openssl(&jars, &home, heap)?
                    }
                    _ => command("mqbroker", heap, BROKER_CLASS, &home)?,
                };
                broker.arg("-c").arg(&conf);
                broker
            }
        };

        if let [program, arguments @ ..] = wrap {
            let mut wrapped = Command::new(program);
            wrapped
                .args(arguments)
                .arg(broker.get_program())
                .args(broker.get_args());
            broker = wrapped;
        }

        let began = Instant::now();
        let up = |log: &Path| match (side, mode) {
            (BrokerImplementation::Original, BenchDeploymentMode::Grpc) => {
                listens(([127, 0, 0, 1], port).into())
                    && listens(([127, 0, 0, 1], port + GRPC_PORT).into())
            }
            // No master can be elected until more members have started. So check only that this
            // member's port is open.
            (BrokerImplementation::Original, _)
            | (_, BenchDeploymentMode::Dledger | BenchDeploymentMode::Controller { .. }) => {
                listens(([127, 0, 0, 1], port).into())
            }
            _ => registered(log, side, n),
        };
        servers.brokers.push(start_broker(&mut broker, &home, &up)?);
        servers.started_in = began.elapsed();
        servers.commands.push(broker);
    }
    let is_dledger = mode == BenchDeploymentMode::Dledger;
    if mode.has_controller() || (is_dledger && side != BrokerImplementation::Original) {
        servers.wait_for_election(0)?;
    }
    if mode.has_controller() || is_dledger || matches!(mode, BenchDeploymentMode::Slave { .. }) {
        servers.find_master(mode)?;
    }
    Ok(servers)
}

fn start_broker(command: &mut Command, home: &Path, up: &dyn Fn(&Path) -> bool) -> Result<Child> {
    start_with(command, &home.join("log"), up)
}

/// Starts a process whose output goes to the file `log`, and returns when `up` reports that the
/// process is up.
fn start_with(command: &mut Command, log: &Path, up: &dyn Fn(&Path) -> bool) -> Result<Child> {
    let mut child = spawn(command, log)?;
    match wait_for(&mut child, log, || up(log)) {
        Ok(()) => Ok(child),
        Err(error) => {
            let _ = child.kill();
            let _ = child.wait();
            Err(error)
        }
    }
}

impl BenchCluster {
    /// Waits until one of the brokers acknowledges all trial sends and has its replicas in sync.
    /// Records that broker as the master.
    fn find_master(&mut self, mode: BenchDeploymentMode) -> Result<()> {
        let first = self.side.ports().0;
        let end = Instant::now() + START_TIMEOUT;
        let candidates = match (self.side, mode) {
            (BrokerImplementation::Original, BenchDeploymentMode::Dledger) => 0..MEMBERS,
            _ => self.at..self.at + 1,
        };

        loop {
            for n in candidates.clone() {
                self.broker.set_port(first + PORT_STEP * n as u16);
                if load::accepts_sends(self.broker)
                    && (0..self.brokers.len()).all(|n| self.has_records(n, mode))
                {
                    self.at = n;
                    return Ok(());
                }
            }
            ensure!(
                Instant::now() < end,
                "the group accepts no sends after {START_TIMEOUT:?}; its logs are in {}",
                self.dir.display()
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Whether the commit log of the `n`th broker contains anything. Log files are created with
    /// their full length, so this checks their allocated blocks instead of their length.
    fn has_records(&self, n: usize, mode: BenchDeploymentMode) -> bool {
        let store = self.dir.join(format!("b{n}")).join("store");
        let log = match mode {
            // Skip the check for dledger. Upstream stores a dledger log in another directory, which
            // is named after the member.
            BenchDeploymentMode::Dledger => return true,
            _ => store.join("commitlog"),
        };
        fs::read_dir(log).is_ok_and(|files| {
            files
                .flatten()
                .any(|file| file.metadata().is_ok_and(|data| data.blocks() > 0))
        })
    }
}

/// Measures how long `rocketctl up` takes to make a cluster ready. The cluster is stopped
/// afterwards.
pub(super) fn time_up(dir: &Path) -> Result<Duration> {
    fs::create_dir_all(dir)?;
    let file = dir.join("cluster.yaml");
    fs::write(&file, include_str!("../../../examples/single-master.yaml"))?;
    let rocketctl = |args: &[&str]| -> Result<()> {
        let output = rocketcluster_command("rocketctl")?
            .arg("--data-dir")
            .arg(dir.join("data"))
            .args(args)
            .output()?;
        ensure!(
            output.status.success(),
            "rocketctl {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    };

    let began = Instant::now();
    rocketctl(&["up", "-d", "-f", &file.display().to_string()])?;
    let took = began.elapsed();
    rocketctl(&["down", "--delete-data"])?;
    Ok(took)
}

fn ready(http_port: u16) -> bool {
    http_get(http_port, "/readyz").is_ok_and(|response| is_ok(&response))
}

fn is_ok(response: &[u8]) -> bool {
    response.get(8..12) == Some(b" 200")
}

/// Sends an HTTP GET to a server on this machine, and returns the response including its headers.
fn http_get(port: u16, path: &str) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
    // Use HTTP/1.0, so that the response is not chunked and ends with the connection.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(response)
}

/// A console that shows the servers.
pub(super) struct ConsoleProcess {
    process: Child,
    port: u16,
}

impl ConsoleProcess {
    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// The page at this path, with its headers.
    pub(super) fn get(&self, path: &str) -> Result<Vec<u8>> {
        let answer = http_get(self.port, path).with_context(|| format!("opening {path}"))?;
        ensure!(
            is_ok(&answer),
            "{path}: {}",
            String::from_utf8_lossy(&answer[..answer.len().min(200)])
        );
        Ok(answer)
    }
}

impl Drop for ConsoleProcess {
    fn drop(&mut self) {
        let _ = signal_to(&self.process, Signal::TERM);
        reap(&mut self.process, Instant::now() + STOP_TIMEOUT);
    }
}

/// Downloads upstream's jars with Maven into `jars`, if they are not there yet.
fn upstream_jars(jars: &Path, pom: &str) -> Result<PathBuf> {
    let jars = jars.to_owned();
    if jars.join("done").exists() {
        return Ok(jars);
    }
    fs::create_dir_all(&jars)?;
    fs::write(jars.join("pom.xml"), pom)?;
    maven(
        Command::new("mvn")
            .args(["-q", "-B", "-f"])
            .arg(jars.join("pom.xml"))
            .arg("dependency:copy-dependencies")
            .arg(format!("-DoutputDirectory={}", jars.join("lib").display())),
    )?;
    fs::write(jars.join("done"), "")?;
    Ok(jars)
}

fn server_jars(cache: &Path, version: &str) -> Result<PathBuf> {
    let jars = cache.join(format!("original-{version}"));
    upstream_jars(&jars, &POM.replace(VERSION_4, version))
}

fn maven(command: &mut Command) -> Result<()> {
    eprintln!("fetching upstream's jars through Maven, once …");
    let status = command
        .stdout(Stdio::null())
        .status()
        .context("running mvn: the comparison needs Maven")?;
    ensure!(status.success(), "Maven failed: {status}");
    Ok(())
}

/// Returns the command that runs upstream's proxy and broker in one process. The broker listens on
/// `port`.
fn proxy(jars: &Path, home: &Path, heap: &str, port: u16, name_server: u16) -> Result<Command> {
    let settings = home.join("proxy.json");
    fs::write(
        &settings,
        format!(
            r#"{{"rocketMQClusterName":"bench","namesrvAddr":"127.0.0.1:{name_server}","grpcServerPort":{},"remotingListenPort":{}}}"#,
            port + GRPC_PORT,
            port + PROXY_PORT,
        ),
    )?;

    let mut command = java(
        jars,
        home,
        heap,
        None,
        "org.apache.rocketmq.proxy.ProxyStartup",
    )?;
    command.args(["-pm", "local", "-pc"]).arg(settings);
    command.arg("-bc").arg(home.join("conf"));
    command.arg("-n").arg(format!("127.0.0.1:{name_server}"));
    Ok(command)
}

/// Writes a certificate, and the settings that refer to it, into a broker's directory.
fn write_certificate(home: &Path) -> Result<()> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let certificate = home.join("tls.crt");
    let key = home.join("tls.key");
    fs::write(&certificate, made.cert.pem())?;
    fs::write(&key, made.signing_key.serialize_pem())?;
    let settings = format!(
        "tls.test.mode.enable=false\ntls.server.certPath={}\ntls.server.keyPath={}\n",
        certificate.display(),
        key.display()
    );
    Ok(fs::write(home.join(TLS_FILE), settings)?)
}

/// Returns the command for upstream's broker with TLS. That broker logs which TLS implementation it
/// uses.
fn with_openssl(jars: &Path, home: &Path, heap: &str) -> Result<Command> {
    let directory = jars.join("openssl");
    if !directory.exists() {
        maven(
            Command::new("mvn")
                .args(["-q", "-B", "dependency:copy"])
                .arg(format!("-Dartifact={OPENSSL}"))
                .arg(format!("-DoutputDirectory={}", directory.display())),
        )?;
    }

    let command = java(jars, home, heap, Some(&directory), BROKER_CLASS)?;
    fs::write(
        home.join("home/conf/logback_broker.xml"),
        r#"<configuration>
<appender name="out" class="ch.qos.logback.core.ConsoleAppender"><encoder><pattern>%m%n</pattern></encoder></appender>
<logger name="RocketmqRemoting" level="INFO"><appender-ref ref="out"/></logger>
<root level="ERROR"/>
</configuration>
"#,
    )?;

    Ok(command)
}

/// Returns the command that runs an upstream server with the heap size `heap`. The server stores
/// its data in `dir`. `more` is an additional directory with jars.
fn java(
    jars: &Path,
    dir: &Path,
    heap: &str,
    more: Option<&PathBuf>,
    class: &str,
) -> Result<Command> {
    let class_path: Vec<String> = [&jars.join("lib")]
        .into_iter()
        .chain(more)
        .map(|directory| format!("{}/*", directory.display()))
        .collect();
    let home = dir.join("home");
    fs::create_dir_all(home.join("conf"))?;

    for file in [
        "logback_broker.xml",
        "logback_namesrv.xml",
        "rmq.broker.logback.xml",
        "rmq.namesrv.logback.xml",
        "rmq.proxy.logback.xml",
    ] {
        fs::write(
            home.join("conf").join(file),
            "<configuration><root level=\"ERROR\"/></configuration>\n",
        )?;
    }

    let mut c = Command::new("java");
    c.args([
        "-server",
        &format!("-Xms{heap}"),
        &format!("-Xmx{heap}"),
        "-XX:+UseG1GC",
    ])
    .args([
        "--add-opens=java.base/java.nio=ALL-UNNAMED",
        "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
        "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
        "-Dio.netty.tryReflectionSetAccessible=true",
    ])
    .arg(format!("-Duser.home={}", home.display()))
    .arg(format!("-Drocketmq.home.dir={}", home.display()))
    .arg(format!(
        "-Dtls.config.file={}",
        dir.join(TLS_FILE).display()
    ))
    .arg("-cp")
    .arg(class_path.join(":"))
    .arg(class);

    Ok(c)
}

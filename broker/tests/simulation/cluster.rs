//! The machines, processes, volumes and links of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use backup::{BackupRepository, BackupSourceStore};
use broker::Broker;
use broker_core::node::role::ReplicaRole;
use fastrand::Rng;
use futures::FutureExt as _;
use harness::{Volume, simulation};
use namesrv::NameServer;
use runtime::simulation::{Host, Process};
use runtime::sync::Mutex;
use store::{Clock, SystemClock};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::demanding::limits::OPEN_FILE_LIMIT;
use crate::ledger::{Ledger, TOPIC};
use crate::topology::{BROKER_PORT, Mode, NAME_SERVER_PORT, ServerId, Topology};

/// The duration of one simulation step. A message between two hosts takes about one step.
pub(crate) const TICK_MS: u64 = 10;
pub(crate) const SYNC_LATENCY_MS: u64 = 2;
pub(crate) const CLIENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 0));
/// The IP addresses of all client machines begin with this text.
pub(crate) const CLIENT_NETWORK: &str = "10.9.0.";
/// The extension of the directory next to a volume into which its log is moved.
const MOVED_LOG: &str = "moved-log";
const QUEUE_ENTRY_BYTES: usize = 20;
const ZEROED_ENTRY: [u8; QUEUE_ENTRY_BYTES] = [0; QUEUE_ENTRY_BYTES];

#[derive(Default)]
pub(crate) struct SkewedClock(AtomicI64);

impl SkewedClock {
    pub(crate) fn set_skew_ms(&self, skew: i64) {
        self.0.store(skew, Ordering::Relaxed);
    }
}

impl Clock for SkewedClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.0.load(Ordering::Relaxed)
    }
}

pub(crate) struct Server {
    pub(crate) ip: IpAddr,
    pub(crate) volume: Volume,
    pub(crate) clock: Arc<SkewedClock>,
    pub(crate) running: Option<RunningServer>,
    has_power: bool,
    /// One entry for each step in which the server ran: the time in ms, and the end offset of the
    /// server's log at that time.
    log_ends: Vec<(u64, u64)>,
}

pub(crate) struct RunningServer {
    process: Process,
    pub(crate) sigterm: CancellationToken,
    paused_at_ms: Option<u64>,
    broker: Arc<OnceLock<Arc<Broker>>>,
    main: JoinHandle<()>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkFault {
    /// Traffic in both directions is held back. It is delivered when the link is repaired.
    Stall,
    /// Traffic in one direction is held back. It is delivered when the link is repaired.
    StallOneWay,
    LatencyMs(u64),
    /// Each connection carries this many bytes per ms, so that a record arrives in parts.
    Bandwidth(usize),
    /// The connections between the two servers are closed, and the server at the source of the link
    /// cannot open new ones.
    Reject,
}

pub(crate) struct Cluster {
    pub(crate) topology: Topology,
    pub(crate) clients: Process,
    pub(crate) servers: BTreeMap<ServerId, Server>,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    sim: turmoil::Sim<'static>,
    hosts: BTreeMap<IpAddr, Host>,
    link_faults: BTreeSet<(IpAddr, IpAddr, LinkFault)>,
    /// The source and destination of each direction in which traffic is held.
    stalled: BTreeSet<(IpAddr, IpAddr)>,
}

impl Cluster {
    /// Creates a cluster in which no server runs yet. Its volumes are in the working directory.
    pub(crate) fn new(topology: Topology, seed: u64) -> Self {
        let mut sim = simulation::new(seed, Duration::from_millis(TICK_MS));
        let mut hosts = BTreeMap::from([(CLIENT_IP, Host::new(&mut sim, CLIENT_IP))]);
        let servers = topology.servers().into_iter().map(|id| {
            let ip = id.first_ip();
            hosts.insert(ip, Host::new(&mut sim, ip));
            let server = Server {
                ip,
                volume: Volume::new(format!("./{ip}").into()),
                clock: Arc::default(),
                running: None,
                has_power: true,
                log_ends: Vec::new(),
            };
            (id, server)
        });

        Self {
            topology,
            servers: servers.collect(),
            clients: hosts[&CLIENT_IP].start_process(),
            ledger: Arc::default(),
            sim,
            hosts,
            link_faults: BTreeSet::new(),
            stalled: BTreeSet::new(),
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.sim.elapsed().as_millis() as u64
    }

    pub(crate) fn step(&mut self) {
        // `turmoil` can hold a link only in both directions. If just one direction is stalled,
        // deliver the traffic of the other direction manually.
        for &(from, to) in &self.stalled {
            if !self.stalled.contains(&(to, from)) {
                self.sim.links(|links| {
                    let links = links.filter(|link| link.pair() == (from.min(to), from.max(to)));
                    let open = links.flatten().filter(|sent| sent.pair().0.ip() == to);
                    open.for_each(turmoil::SentRef::deliver);
                });
            }
        }

        simulation::step(&mut self.sim);
        let now_ms = self.now_ms();
        for (id, server) in &mut self.servers {
            if let Some(broker) = server.running.as_ref().and_then(|s| s.broker.get()) {
                server
                    .log_ends
                    .push((now_ms, broker.state.store.written_offset()));
            }
            if let Some(ended) = server.running.take_if(|server| server.main.is_finished()) {
                tracing::info!("{id:?} has ended");
                ended.process.kill();
            }
        }

        let masters = (0..self.topology.groups).filter_map(|group| self.master(group));
        let masters = masters.map(|(_, id)| self.servers[&id].ip);
        let mut ledger = self.ledger.lock();
        ledger.check_fencing(masters, now_ms);
        self.check_copies(&ledger);
        ledger.acknowledgements.clear();
    }

    /// In the modes that guarantee two copies, checks that each acknowledged message has a second
    /// copy. At some time between the send and the acknowledgement, the log of a member other than
    /// the master must have reached past the message's position.
    fn check_copies(&self, ledger: &Ledger) {
        let mode = self.topology.mode;
        if !mode.requires_two_copies() && mode != Mode::FixedSync {
            return;
        }
        for &(id, stored) in &ledger.acknowledgements {
            let has_copy = |member: ServerId| {
                self.servers[&member]
                    .log_ends
                    .iter()
                    .rev()
                    .take_while(|(at_ms, _)| *at_ms >= ledger.sends[id].sent_at_ms)
                    .any(|(_, end)| *end > stored.phy_offset.unsigned_abs())
            };
            let mut servers = self.servers.iter();
            if let Some((master, _)) = servers.find(|(_, server)| server.ip == stored.host.ip()) {
                let mut members = self.topology.members(master.group().unwrap()).into_iter();
                assert!(
                    members.any(|member| member != *master && has_copy(member)),
                    "a send is acknowledged with one copy: {id} at {master:?}"
                );
            }
        }
    }

    /// Runs the cluster until this client task has finished.
    pub(crate) fn block_on<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let task = self.clients.spawn(task);
        while !task.is_finished() {
            self.step();
        }
        task.now_or_never().unwrap().unwrap()
    }

    pub(crate) fn server(&mut self, id: ServerId) -> &mut Server {
        self.servers.get_mut(&id).unwrap()
    }

    pub(crate) fn running(&self, id: ServerId) -> Option<&RunningServer> {
        self.servers[&id].running.as_ref()
    }

    pub(crate) fn is_stopping(&self, id: ServerId) -> bool {
        self.running(id).is_some_and(|s| s.sigterm.is_cancelled())
    }

    pub(crate) fn address(&self, id: ServerId) -> String {
        let port = id.group().map_or(NAME_SERVER_PORT, |_| BROKER_PORT);
        format!("{}:{port}", self.servers[&id].ip)
    }

    /// Returns the term and id of the group's master. If several members consider themselves
    /// master, returns the member with the highest term.
    pub(crate) fn master(&self, group: u8) -> Option<(u64, ServerId)> {
        let claim = |id| {
            let node = &self.running(id)?.broker.get()?.state.node;
            node.is_master().then(|| (node.role.current().term, id))
        };
        let members = self.topology.members(group);
        members.into_iter().filter_map(claim).max()
    }

    /// The role and term of each running broker.
    pub(crate) fn roles(&self) -> BTreeMap<ServerId, (ReplicaRole, u64)> {
        let role = |id| {
            let server = self.running(id).filter(|s| s.paused_at_ms.is_none())?;
            let role = server.broker.get()?.state.node.role.current();
            Some((id, (role.role, role.term)))
        };
        self.topology
            .brokers()
            .into_iter()
            .filter_map(role)
            .collect()
    }

    /// The result of `/readyz` for a running broker.
    pub(crate) fn readiness(&mut self, id: ServerId) -> Option<Result<(), String>> {
        let server = self.running(id)?;
        let broker = Arc::clone(server.broker.get()?);
        let task = server.process.spawn(async move { broker.ready() });
        let status = self.block_on(task).ok()?;
        Some(status.map_err(|failure| failure.to_string()))
    }

    /// Runs `work` as a task of a running broker's process, and returns its result.
    pub(crate) fn with_broker<T: Send + 'static>(
        &mut self,
        id: ServerId,
        work: impl FnOnce(&Broker) -> T + Send + 'static,
    ) -> T {
        let server = self.running(id).unwrap();
        let broker = Arc::clone(server.broker.get().unwrap());
        let task = server.process.spawn(async move { work(&broker) });
        self.block_on(task).unwrap()
    }

    /// Starts the server unless it is already running.
    pub(crate) fn start(&mut self, id: ServerId) {
        if self.running(id).is_some() {
            return;
        }
        tracing::info!("{id:?} starts");
        let topology = self.topology;
        let server = self.servers.get_mut(&id).unwrap();
        let ip = server.ip;
        let root = server.volume.root.clone();
        fs::create_dir_all(&root).unwrap();

        // In the simulation, a killed process keeps its lock on the store's lock file. Remove the
        // file, so that the new process can lock a new one.
        let _ = fs::remove_file(root.join("lock"));
        server.volume.set_sync_latency_ms(SYNC_LATENCY_MS);
        let sigterm = CancellationToken::new();
        let broker = Arc::<OnceLock<_>>::default();
        let signal = sigterm.clone();
        let started = Arc::clone(&broker);
        let clock = Arc::clone(&server.clock);
        let disk = Arc::clone(&server.volume.disk);
        let is_full = server.volume.used_percent() == 100;
        let is_log_moved = root.with_added_extension(MOVED_LOG).exists();
        let process = self.hosts[&ip].start_process();
        if id.group().is_some() && topology.limits_seed.is_some() {
            process.limit_open_files(OPEN_FILE_LIMIT);
        }

        let main = process.spawn(async move {
            // Give the host time to close the sockets of the previous process.
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
            if id.group().is_none() {
                let config = topology.name_server_config(id, &root);
                let server = match NameServer::start(config).await {
                    Err(error) if is_full => return tracing::warn!(%error, "cannot start"),
                    server => server.unwrap(),
                };
                signal.cancelled().await;
                return server.shutdown().await;
            }
            let settings = topology.broker_settings(id, ip, &root);
            let start = signal.run_until_cancelled(Broker::start_on_disk(settings, clock, disk));
            let Some(result) = start.await else {
                return;
            };
            let broker = match result {
                Err(error) if is_full || is_log_moved => {
                    return tracing::warn!(%error, "cannot start");
                }
                broker => started.get_or_init(|| broker.unwrap()),
            };
            signal.cancelled().await;
            broker.shutdown().await;
        });

        server.running = Some(RunningServer {
            process,
            sigterm,
            paused_at_ms: None,
            broker,
            main,
        });
        server.has_power = true;
        self.update_links();
    }

    pub(crate) fn pause(&mut self, id: ServerId) {
        let now_ms = self.now_ms();
        if let Some(server) = &mut self.server(id).running {
            server.paused_at_ms.get_or_insert(now_ms);
            server.process.pause();
        }
    }

    /// Starts or resumes the server.
    pub(crate) fn recover(&mut self, id: ServerId) {
        self.start(id);
        let server = self.server(id).running.as_mut().unwrap();
        server.process.resume();
        if let Some(paused_at_ms) = server.paused_at_ms.take()
            && let Some((_, master)) = id.group().and_then(|group| self.master(group))
            && master != id
        {
            self.ledger
                .lock()
                .expire_sends(&self.address(id), paused_at_ms);
        }
    }

    pub(crate) fn kill(&mut self, id: ServerId) {
        if let Some(server) = self.server(id).running.take() {
            server.process.kill();
        }
    }

    /// Cuts the server's power. Its peers notice nothing until it starts again.
    pub(crate) fn cut_power(&mut self, id: ServerId, seed: u64) {
        self.kill(id);
        let server = self.server(id);
        server.has_power = false;
        if id.group().is_some() {
            server.volume.cut_power(seed);
        }
        self.update_links();
    }

    pub(crate) fn back_up(&mut self, id: ServerId) {
        let now_ms = self.sim.since_epoch().as_millis() as i64;
        let root = &self.server(id).volume.root;
        with_backups(root, async |repository| {
            let mut source = BackupSourceStore::new(root.clone(), None);
            source.back_up(repository, now_ms).await.unwrap();
        });
    }

    pub(crate) fn restore_backup(&mut self, id: ServerId) {
        self.kill(id);
        let member = (self.topology.mode == Mode::DLedger).then(|| format!("n{}", id.ordinal()));
        let volume = &mut self.server(id).volume;
        volume.clear();
        with_backups(&volume.root, async |repository| {
            backup::restore(repository, &volume.root, None, member.as_deref())
                .await
                .unwrap();
        });
        fs::remove_dir_all(volume.root.with_added_extension("backups")).unwrap();
    }

    pub(crate) fn log_directory(&self, id: ServerId) -> PathBuf {
        let root = &self.servers[&id].volume.root;
        match self.topology.mode {
            Mode::DLedger => root.join(format!("dledger-n{}", id.ordinal())),
            _ => root.join("commitlog"),
        }
    }

    pub(crate) fn move_log_away(&self, id: ServerId) {
        let root = &self.servers[&id].volume.root;
        fs::rename(self.log_directory(id), root.with_added_extension(MOVED_LOG)).unwrap();
    }

    pub(crate) fn move_log_back(&mut self, id: ServerId) {
        self.kill(id);
        let directory = self.log_directory(id);
        if directory.exists() {
            fs::remove_dir_all(&directory).unwrap();
        }

        let root = &self.servers[&id].volume.root;
        fs::rename(root.with_added_extension(MOVED_LOG), directory).unwrap();
    }

    /// Zeroes some entries in the first file of a queue of the main topic, but not the first or the
    /// last one. Does nothing if the queue is too short for that.
    pub(crate) fn corrupt_queue(&self, id: ServerId, seed: u64) {
        let mut rng = Rng::with_seed(seed);
        let root = &self.servers[&id].volume.root;
        let directory = root.join(format!("consumequeue/{TOPIC}/{}", rng.u8(..2)));
        let files = fs::read_dir(directory).into_iter().flatten();
        let Some(path) = files.map(|entry| entry.unwrap().path()).min() else {
            return;
        };

        let mut content = fs::read(&path).unwrap();
        let (entries, _) = content.as_chunks_mut::<QUEUE_ENTRY_BYTES>();
        let last_written = entries.iter().rposition(|entry| *entry != ZEROED_ENTRY);
        if let Some(last @ 2..) = last_written {
            let first = rng.usize(1..last);
            entries[first..=rng.usize(first..last)].fill(ZEROED_ENTRY);
            fs::write(path, content).unwrap();
        }
    }

    /// Whether a running broker has had to wait for an intact copy of a part of its log.
    pub(crate) fn has_awaited_repair(&self, id: ServerId) -> bool {
        let broker = self.running(id).and_then(|server| server.broker.get());
        broker.is_some_and(|broker| {
            broker.state.store.repair_wait_count() > 0
                || broker.state.store.has_undispatched_corruption()
        })
    }

    /// Where the log of a broker ended when it last ran.
    pub(crate) fn log_end(&self, id: ServerId) -> u64 {
        self.servers[&id].log_ends.last().unwrap().1
    }

    /// Where the last log file of a running broker begins.
    pub(crate) fn last_file(&self, id: ServerId) -> u64 {
        let store = &self.running(id).unwrap().broker.get().unwrap().state.store;
        store.written_offset() - store.written_offset() % store.segment_size()
    }

    /// Adds a machine, and returns its address.
    pub(crate) fn add_host(&mut self) -> IpAddr {
        let ip = Ipv4Addr::new(10, 3, 0, self.hosts.len() as u8).into();
        self.hosts.insert(ip, Host::new(&mut self.sim, ip));
        ip
    }

    /// Adds a machine for clients, and returns its address and a process on it.
    pub(crate) fn add_client_host(&mut self) -> (IpAddr, Process) {
        let ip = format!("{CLIENT_NETWORK}{}", self.hosts.len())
            .parse()
            .unwrap();
        let host = Host::new(&mut self.sim, ip);
        let process = host.start_process();
        self.hosts.insert(ip, host);
        (ip, process)
    }

    /// Reduces the bandwidth from the brokers to a client machine to almost zero, as if the
    /// client's socket buffers were full. A simulated socket limits the number of unread writes but
    /// not their size, so it would take thousands of responses to really fill it.
    /// [`Self::repair_links`] ends this state.
    pub(crate) fn fill_socket_buffers(&mut self, client: IpAddr) {
        for id in self.topology.brokers() {
            let fault = (self.servers[&id].ip, client, LinkFault::Bandwidth(1));
            self.link_faults.insert(fault);
        }
        self.update_links();
    }

    /// Fills the server's disk to `percent` with unrelated files. On a full disk, a file can be
    /// written only if its space is already allocated.
    pub(crate) fn fill_disk(&mut self, id: ServerId, percent: u64) {
        let lacks_spare_files = self.topology.lacks_spare_files;
        let volume = &self.server(id).volume;
        volume.set_used_percent(percent);

        // The following state files are not written through the store's `Disk`, so filling that
        // disk does not affect them. Each of them is written by way of a temporary file. To make
        // the write fail, create a directory at the temporary file's path.
        let names = match id {
            ServerId::Broker(..) => ["epochFileCheckpoint", "memberState"].map(str::to_owned),
            ServerId::NameServer(n) => {
                ["log", "state"].map(|name| format!("controller/n{n}/{name}"))
            }
        };

        for file in names.map(|name| volume.root.join(name)) {
            if lacks_spare_files {
                let _ = fs::remove_file(file.with_extension("spare"));
            }
            let _ = match percent {
                100 => fs::create_dir_all(file.with_extension("tmp")),
                _ => fs::remove_dir(file.with_extension("tmp")),
            };
        }
    }

    pub(crate) fn break_link(&mut self, from: ServerId, to: ServerId, fault: LinkFault) {
        let from = self.servers[&from].ip;
        let to = self.servers[&to].ip;
        self.link_faults.insert((from, to, fault));
        self.update_links();
    }

    pub(crate) fn repair_links(&mut self) {
        for (from, to, _) in std::mem::take(&mut self.link_faults) {
            self.sim.set_link_latency(from, to, Duration::ZERO);
        }
        self.update_links();
    }

    fn update_links(&mut self) {
        let mut stalled = BTreeSet::new();
        for &(from, to, fault) in &self.link_faults {
            match fault {
                LinkFault::Stall => stalled.extend([(from, to), (to, from)]),
                LinkFault::StallOneWay => stalled.extend([(from, to)]),
                LinkFault::LatencyMs(ms) => {
                    self.sim
                        .set_link_latency(from, to, Duration::from_millis(ms));
                }
                LinkFault::Reject | LinkFault::Bandwidth(_) => {}
            }
        }

        for server in self.servers.values() {
            let peers = self.hosts.keys().copied().filter(|ip| *ip != server.ip);
            if !server.has_power {
                stalled.extend(peers.flat_map(|ip| [(server.ip, ip), (ip, server.ip)]));
            } else if let Some(running) = &server.running {
                let is_rejected = |ip: &IpAddr| {
                    self.link_faults
                        .contains(&(server.ip, *ip, LinkFault::Reject))
                };
                running.process.reject(peers.filter(is_rejected).collect());
                let limits = self
                    .link_faults
                    .iter()
                    .filter_map(|&(from, to, fault)| match fault {
                        LinkFault::Bandwidth(limit) if from == server.ip => Some((to, limit)),
                        _ => None,
                    });
                running.process.limit_bandwidth(limits.collect());
            }
        }

        for &(from, to) in &self.stalled {
            self.sim.release(from, to);
        }
        for &(from, to) in &stalled {
            self.sim.hold(from, to);
        }
        self.stalled = stalled;
    }
}

/// Runs `work` on a separate thread, so that `work` does not consume numbers from the history's
/// random number generator.
#[allow(
    clippy::disallowed_methods,
    reason = "the simulation stands still meanwhile"
)]
fn with_backups(root: &Path, work: impl AsyncFnOnce(&BackupRepository) + Send) {
    let directory = std::path::absolute(root.with_added_extension("backups")).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            fs::create_dir_all(&directory).unwrap();
            let repository = BackupRepository::create(directory.to_str().unwrap()).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.unwrap().block_on(work(&repository));
        });
    });
}

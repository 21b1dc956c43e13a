//! Registers this broker with every name server. The broker registers all its topics at startup and
//! every 30 s, and registers a changed topic at once. At shutdown, the broker is unregistered.
//!
//! Registration has its own thread and runtime, so that slow disks and busy connections never delay
//! it. The names in `namesrvAddr` are resolved periodically, so name servers can be added, removed
//! and moved without a restart of the broker. One connection to each name server stays open,
//! because a name server removes a broker whose connection closes.
//!
//! A large topic table is sent in several frames. Each frame has its own data version, because a
//! 4.x name server ignores topics whose version it already has. Upstream splits the table only with
//! `enableSplitRegistration`; we split it whenever it is too large for one frame. If a name server
//! already has the current version of a large table, the broker sends that name server only a
//! registration without topics.
//!
//! A broker registers with its current role ([`broker_core::node::role`]), and registers again
//! after each change of role. While its role is `Undecided`, the broker is not registered. A slave
//! learns its master's address from the responses to its registrations. As long as it knows no
//! master, the slave asks again every second.
//!
//! With `enableSlaveActingMaster`, name servers must notice quickly that a broker is gone. So the
//! broker sends them heartbeats, and includes a heartbeat timeout in its registration.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::leadership::Leadership;
use broker_core::metadata::topic::{Topic, perm};
use broker_core::node::registrar;
use broker_core::node::registrar::{NamesrvRegistrar, NamesrvRegistrarCommand, RegistrarInputs};
use broker_core::node::role::{MasterAddress, ReplicaRole, RoleState};
use config::broker::GRPC_PORT_FIELD;
use protocol::body::{
    ClusterInfo, DataVersion, KVTable, RegisterBrokerBody, TopicConfig,
    TopicConfigSerializeWrapper, TopicRouteData,
};
use protocol::constants::MASTER_ID;
use protocol::header::{TABLE_AFTER, TABLE_UP_TO};
use protocol::message::body_crc;
use protocol::{RemotingCommand, json, request_code, response_code};
use remoting::{Connection, HostResolver, InvokeError, LogThrottle, RemotingClient, resolver};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The range to which upstream clamps `registerNameServerPeriod`.
const PERIOD_MS: std::ops::RangeInclusive<u64> = 10_000..=60_000;
/// The delay before the first retry of a failed registration. It doubles with each further failure,
/// up to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The timeout for unregistering. It keeps a slow name server from delaying the broker's shutdown
/// for long.
const UNREGISTER_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for resolving the host names of the name servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for asking a name server for the cluster's masters, and for asking a master to
/// create a topic.
const PROPAGATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval in which a slave asks again when the name servers know no master of its group.
const MASTER_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Interval in which a former master checks whether its successor has registered.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a former master waits for the new master to register. The wait is limited because the
/// new master may be unable to reach a name server.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a slave may be without a master before the slave logs a warning. This time is long
/// enough for a master to restart, or to start a little later than its slave.
const MASTER_ABSENCE_GRACE: Duration = Duration::from_secs(10);

/// The maximum size in bytes of the topics in one registration frame. A name server parses such a
/// frame in a few milliseconds, and answers clients between two frames. Even if several frames
/// arrive at the same time, their total stays far below the 16 MiB that a name server accepts.
const TOPIC_BYTES_PER_FRAME: usize = 1024 * 1024;
/// The approximate size of a topic in JSON, in bytes. The topic's attributes and its name are not
/// included. The name occurs twice in the JSON.
const TOPIC_BYTES: usize = 160;

/// Handles NOTIFY_MIN_BROKER_ID_CHANGE (905), which a name server sends when the smallest broker id
/// of a group has changed. The broker registers at once, because the response to a registration
/// names the new master, or says that there is none.
fn on_min_broker_id_change(
    registrar: &NamesrvRegistrar,
    name: &str,
    request: &RemotingCommand,
) -> Option<RemotingCommand> {
    if request.code != request_code::NOTIFY_MIN_BROKER_ID_CHANGE {
        return Some(RemotingCommand::not_supported(request.code));
    }
    if request.ext("brokerName") == Some(name) {
        registrar.register_all();
    }
    Some(RemotingCommand::response(response_code::SUCCESS))
}

/// Starts the registration thread. It ends on [`NamesrvRegistrar::stop`], or when the broker is
/// dropped.
pub fn start(
    inputs: RegistrarInputs,
    broker: &Arc<BrokerState>,
) -> std::io::Result<runtime::thread::JoinHandle> {
    let runtime = runtime::task::current_thread_runtime()?;
    let client = broker.node.name_server_client();
    let registrar = broker.node.registrar.clone();
    let name = broker.node.name().to_owned();
    client.set_handler(move |_, request| on_min_broker_id_change(&registrar, &name, &request));

    let worker = RegistrationWorker {
        broker: Arc::downgrade(broker),
        state: inputs.state,
        namesrv_addr: String::new(),
        servers: HashMap::new(),
        resolver: HostResolver::from_env(),
        client,
        in_flight_registrations: JoinSet::new(),
        last_topic_change_seq: 0,
        unresolved_addr_log_throttles: BTreeMap::new(),
        missing_master: MissingMasterTracker::default(),
        is_registered_as_elected_master: false,
    };

    runtime::thread::spawn("registration", move || {
        runtime.block_on(worker.run(inputs.commands))
    })
}

/// The state of the registration with one name server address.
struct NameServer {
    configured_address: String,
    log_throttle: LogThrottle,
    /// The connection on which the last registration was sent. When this connection closes, the
    /// name server removes the broker.
    connection: Option<Arc<Connection>>,
    retry_delay: Duration,
    /// When the next complete registration is due.
    next_registration_at: Instant,
    /// Whether a registration is in flight. Only one is sent at a time, so that an older
    /// registration never arrives after a newer one.
    is_registration_in_flight: bool,
    /// Whether a complete registration became due while another registration was in flight.
    must_register_again: bool,
    /// The version of the last registration that was sent.
    sent_version: Option<DataVersion>,
    /// The broker's permission in the last complete registration that had a new version. A name
    /// server ignores the topics of any other complete registration.
    routed_permission: Option<i32>,
    /// Topics that changed while a registration was in flight.
    changed_topics: BTreeSet<String>,
    /// The sequence number of the last topic change that this name server has received.
    registered_topic_change_seq: u64,
    /// The broker id under which this name server has registered the broker.
    registered_broker_id: i64,
    /// The time of this name server's last response, and the master's address in that response.
    last_reported_master: Option<(Instant, MasterAddress)>,
}

impl NameServer {
    /// Records that `registration` is about to be sent.
    fn begin_registration(&mut self, registration: &Registration) {
        self.is_registration_in_flight = true;
        let previous_version = self.sent_version.replace(registration.version);
        if registration.has_all_topics && previous_version != Some(registration.version) {
            self.routed_permission = Some(registration.broker_permission);
        }
    }

    /// Whether the broker's permission has changed, so that all topics must be registered. If
    /// `registration` with only some topics came first, it would use up the new version, and the
    /// name server would keep the old permission for the other topics.
    fn needs_all_topics(&self, registration: &Registration) -> bool {
        self.routed_permission != Some(registration.broker_permission)
    }

    fn new(configured_address: String, now: Instant) -> Self {
        Self {
            configured_address,
            log_throttle: LogThrottle::default(),
            connection: None,
            retry_delay: FIRST_RETRY_DELAY,
            next_registration_at: now,
            is_registration_in_flight: false,
            must_register_again: false,
            sent_version: None,
            routed_permission: None,
            changed_topics: BTreeSet::new(),
            registered_topic_change_seq: 0,
            registered_broker_id: -1,
            last_reported_master: None,
        }
    }

    fn is_registered(&self) -> bool {
        self.connection.as_ref().is_some_and(|c| c.is_open())
    }

    /// Records a successful registration. The registration is logged, unless it only renews the
    /// previous registration.
    fn mark_registered(
        &mut self,
        address: SocketAddr,
        connection: Arc<Connection>,
        broker_id: i64,
        topic_change_seq: u64,
    ) {
        let outage = self.log_throttle.record_success(Instant::now());
        if !self.is_registered() || self.registered_broker_id != broker_id {
            let outage_seconds = outage.map(|outage| outage.as_secs());
            tracing::info!(%address, broker_id, outage_seconds, "registered with the name server");
        }

        self.connection = Some(connection);
        self.registered_broker_id = broker_id;
        self.registered_topic_change_seq = topic_change_seq;
        self.retry_delay = FIRST_RETRY_DELAY;
    }

    /// Records a failed registration, and schedules the next attempt with exponential backoff.
    fn schedule_retry(&mut self, address: SocketAddr, error: &RegistrationError, now: Instant) {
        self.connection = None;
        self.log_failure(address, &error.to_string());
        self.must_register_again = false;
        self.last_reported_master = None;
        self.next_registration_at = now + self.retry_delay;
        self.retry_delay = (self.retry_delay * 2).min(MAX_RETRY_DELAY);
    }

    /// Logs that the broker is not registered with this name server. If the failure repeats, the
    /// log messages are throttled.
    fn log_failure(&mut self, address: SocketAddr, error: &str) {
        if self.log_throttle.record_failure(Instant::now(), error) {
            let name = match address.to_string() {
                address if address == self.configured_address => address,
                address => format!("{} ({address})", self.configured_address),
            };
            tracing::warn!(
                "not registered with the name server {name}: {error}. Clients that use it do not find this broker's topics. The broker keeps trying. Check that namesrvAddr is right and that a name server listens there"
            );
        }
    }
}

/// Why a request of the registrar to a name server failed.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(transparent)]
    Invoke(#[from] InvokeError),
    #[error("code {code} {remark}")]
    Refused { code: i32, remark: String },
    #[error("invalid response to a registration: {0}")]
    Body(json::JsonError),
}

/// Result of a registration with one name server.
struct RegistrationOutcome {
    address: SocketAddr,
    /// The sequence number of the last topic change that the registration contained.
    last_topic_change_seq: u64,
    /// The broker id that the registration used.
    broker_id: i64,
    result: Result<RegistrationResponse, RegistrationError>,
}

/// The response to a registration.
struct RegistrationResponse {
    connection: Arc<Connection>,
    /// The configuration of the ordered topics, if the response contained it.
    order_topics: Option<KVTable>,
    /// The master's address, as the name server reports it to a slave. `None` if no registration
    /// was sent, because the name server already had the current version of the topic table.
    master: Option<MasterAddress>,
}

/// Combines the `reports` of all name servers into the master's address. Each report has the time
/// at which it was received.
///
/// The newest report that names a master other than this broker wins. If there are reports but none
/// names such a master, the master is gone. If there are no reports at all, `previous` is returned.
///
/// As in upstream, the previous replication address (`ha_address`) is kept unless a report replaces
/// it. A restart of a name server therefore does not interrupt a working replication stream.
fn reported_master(
    reports: impl Iterator<Item = (Instant, MasterAddress)>,
    previous: &MasterAddress,
    own_address: &str,
) -> MasterAddress {
    let mut reports = reports.peekable();
    if reports.peek().is_none() {
        return previous.clone();
    }

    let newest_report = reports
        .filter(|(_, master)| {
            master
                .address
                .as_deref()
                .is_some_and(|address| address != own_address)
        })
        .max_by_key(|(reported_at, _)| *reported_at);
    match newest_report {
        Some((_, master)) => MasterAddress {
            ha_address: master.ha_address.or_else(|| previous.ha_address.clone()),
            ..master
        },
        None => MasterAddress {
            address: None,
            ha_address: previous.ha_address.clone(),
        },
    }
}

/// Tracks how long the name servers have known no master for this slave.
#[derive(Default)]
struct MissingMasterTracker(Option<(Instant, LogThrottle)>);

impl MissingMasterTracker {
    /// Records whether the slave lacks a master now. Returns whether that should be logged.
    fn should_log(&mut self, lacks_master: bool, now: Instant) -> bool {
        if !lacks_master {
            self.0 = None;
            return false;
        }
        let (since, log_throttle) = self.0.get_or_insert_with(|| (now, LogThrottle::default()));
        now.duration_since(*since) >= MASTER_ABSENCE_GRACE && log_throttle.record_failure(now, "")
    }
}

/// The state of the registration thread.
struct RegistrationWorker {
    broker: Weak<BrokerState>,
    state: Arc<registrar::NamesrvRegistrationState>,
    /// The value of `namesrvAddr` from which `servers` was resolved.
    namesrv_addr: String,
    servers: HashMap<SocketAddr, NameServer>,
    resolver: HostResolver,
    client: RemotingClient,
    in_flight_registrations: JoinSet<RegistrationOutcome>,
    /// The sequence number of the last topic change that this thread has received.
    last_topic_change_seq: u64,
    /// A log throttle for each entry of `namesrvAddr` that could not be resolved.
    unresolved_addr_log_throttles: BTreeMap<String, LogThrottle>,
    missing_master: MissingMasterTracker,
    /// Whether this broker last registered as the elected master of its group. If so, name servers
    /// may still list it in that role.
    is_registered_as_elected_master: bool,
}

impl RegistrationWorker {
    /// The main loop of the registration thread. Handles timers, role changes, finished
    /// registrations and commands, until the broker stops or is dropped.
    async fn run(mut self, mut commands: mpsc::UnboundedReceiver<NamesrvRegistrarCommand>) {
        let mut next_lookup = Instant::now();
        let mut next_heartbeat = Instant::now();
        let Some(mut role_watch) = self.broker.upgrade().map(|b| b.node.role.subscribe()) else {
            return;
        };
        let mut current_id_and_term = registration_key(&role_watch.borrow_and_update());

        loop {
            let Some(broker) = self.broker.upgrade() else {
                return;
            };
            self.run_due_work(&broker, &mut next_lookup, &mut next_heartbeat)
                .await;
            // Release the strong reference, so that the wait below does not keep the broker alive.
            drop(broker);

            // Sleep until the next lookup, heartbeat or registration is due, or until an event
            // occurs.
            let wake_at = self
                .servers
                .values()
                .filter(|server| !server.is_registration_in_flight)
                .map(|server| server.next_registration_at)
                .fold(next_lookup.min(next_heartbeat), Instant::min);
            tokio::select! {
                command = commands.recv() => {
                    let Some(command) = command else {
                        return;
                    };
                    if self.handle_command(command).await.is_break() {
                        return;
                    }
                }
                Ok(()) = role_watch.changed() => {
                    // A role change needs a new registration only if the broker id has changed, or
                    // if this broker is the master in a new term.
                    let new_id_and_term = registration_key(&role_watch.borrow_and_update());
                    if new_id_and_term != current_id_and_term {
                        current_id_and_term = new_id_and_term;
                        let (broker_id, _) = new_id_and_term;
                        self.handle_role_change(broker_id).await;
                    }
                }
                Some(joined) = self.in_flight_registrations.join_next() => {
                    if let (Ok(outcome), Some(broker)) = (joined, self.broker.upgrade()) {
                        self.handle_outcome(&broker, outcome);
                        if broker.node.role.role() == ReplicaRole::Undecided {
                            // The broker lost its role while the registration was in flight, so
                            // undo that registration.
                            self.unregister(&broker).await;
                        }
                    }
                }
                () = tokio::time::sleep_until(wake_at) => {}
            }
        }
    }

    /// Does the work that is due: DNS lookups of the name servers, registrations, and heartbeats.
    /// `next_lookup` and `next_heartbeat` are the times at which a lookup and a heartbeat are due,
    /// and this method advances them.
    async fn run_due_work(
        &mut self,
        broker: &Arc<BrokerState>,
        next_lookup: &mut Instant,
        next_heartbeat: &mut Instant,
    ) {
        let config = broker.node.config();
        if self.namesrv_addr != config.namesrv_addr {
            // The configured name servers have changed, so look them up at once. But first finish
            // the registrations in flight. Otherwise a registration could arrive at a name server
            // that this broker no longer uses.
            self.await_registrations(broker).await;
            self.namesrv_addr.clone_from(&config.namesrv_addr);
            self.unresolved_addr_log_throttles.clear();
            *next_lookup = Instant::now();
        }
        if Instant::now() >= *next_lookup {
            self.resolve_name_servers().await;
            *next_lookup = Instant::now() + resolve_interval(broker);
        }

        // If this broker has just stopped being master, let the new master register first.
        // Otherwise the routes would have no master.
        self.await_successor(broker).await;
        self.register_due(broker);

        if Instant::now() >= *next_heartbeat {
            *next_heartbeat = Instant::now() + self.send_heartbeats(broker);
            // A connection to a name server may have closed meanwhile. The broker is then
            // registered with fewer name servers, so publish the status again.
            self.publish_status();
        }
    }

    /// Schedules registrations with the broker's new id. A negative id means that the broker has no
    /// role, in which case the broker is unregistered.
    async fn handle_role_change(&mut self, broker_id: i64) {
        match broker_id {
            ..0 => tracing::info!("leaving the routes until this broker has a role"),
            0 => tracing::info!("registering as master"),
            _ => tracing::info!(broker_id, "registering as slave"),
        }

        self.schedule_complete_registrations();
        if broker_id < 0
            && let Some(broker) = self.broker.upgrade()
        {
            self.unregister(&broker).await;
        }
    }

    /// Carries out a command of the [`NamesrvRegistrar`]. Returns `Break` if the thread must end.
    async fn handle_command(&mut self, command: NamesrvRegistrarCommand) -> ControlFlow<()> {
        let Some(broker) = self.broker.upgrade() else {
            return ControlFlow::Break(());
        };

        match command {
            NamesrvRegistrarCommand::All => self.schedule_complete_registrations(),
            NamesrvRegistrarCommand::Topics(topics, change_seq) => {
                self.last_topic_change_seq = change_seq;
                self.register_topics(&broker, &topics);
                self.publish_status();
            }

            // This broker has created a topic automatically. Create the topic on the other masters
            // too.
            NamesrvRegistrarCommand::Spread(topic) => {
                if broker.node.config().auto_create_topic_on_all_masters {
                    let name_servers = self.servers.keys().copied().collect();
                    let client = self.client.clone();
                    runtime::task::spawn(propagate_topic(client, name_servers, broker, topic));
                }
            }
            NamesrvRegistrarCommand::Stop(reply) => {
                self.await_registrations(&broker).await;
                self.unregister(&broker).await;
                self.servers.clear();
                self.publish_status();
                let _ = reply.send(());
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Resolves the host names in `namesrvAddr`, and updates the set of name servers.
    async fn resolve_name_servers(&mut self) {
        let names = resolver::addresses(&self.namesrv_addr);
        if names.is_empty() {
            self.warn_without_name_server();
        }

        // Look up all names concurrently, so that a slow lookup does not delay the others.
        let mut lookups = JoinSet::new();
        for name in names.clone() {
            let resolver = self.resolver.clone();
            runtime::task::spawn_in(&mut lookups, async move {
                let result = tokio::time::timeout(LOOKUP_TIMEOUT, resolver.lookup(&name))
                    .await
                    .unwrap_or_else(|_| {
                        let reason = format!("no answer within {LOOKUP_TIMEOUT:?}");
                        Err(io::Error::new(io::ErrorKind::TimedOut, reason))
                    });
                (name, result)
            });
        }
        let results = lookups.join_all().await;

        // Map each resolved address to the name that it came from, and report the failed lookups.
        let now = Instant::now();
        let mut names_by_address = BTreeMap::new();
        for (name, result) in results {
            match result {
                Ok(addresses) => {
                    if self.unresolved_addr_log_throttles.remove(&name).is_some() {
                        tracing::info!("the name server {name} has an address again");
                    }
                    names_by_address
                        .extend(addresses.into_iter().map(|address| (address, name.clone())));
                }
                Err(error) => self.report_unresolved_name(&name, &error, now),
            }
        }

        self.update_servers(&names, names_by_address, now);
        self.check_connections(now);
        self.publish_status();
    }

    /// Warns that `namesrvAddr` is empty. The warning is logged only once, because an empty value
    /// may be intended.
    fn warn_without_name_server(&mut self) {
        let is_first_warning = self
            .unresolved_addr_log_throttles
            .insert(String::new(), LogThrottle::default())
            .is_none();
        if is_first_warning {
            tracing::warn!(
                "no name server is set, so clients do not find this broker's topics. Set namesrvAddr in the file given with -c, the option -n or the variable NAMESRV_ADDR, for example to 10.0.0.1:9876"
            );
        }
    }

    /// Records and logs that an entry of `namesrvAddr` cannot be resolved.
    fn report_unresolved_name(&mut self, name: &str, error: &io::Error, now: Instant) {
        self.set_last_error(format!("cannot resolve {name}: {error}"));

        let log_throttle = self
            .unresolved_addr_log_throttles
            .entry(name.to_owned())
            .or_default();
        if log_throttle.record_failure(now, &error.to_string()) {
            tracing::warn!(
                "not registered with the name server {name} of namesrvAddr: {error}. Clients that use it do not find this broker's topics. The broker keeps trying. Write host:port, several separated by a semicolon, such as namesrvAddr=10.0.0.1:9876;10.0.0.2:9876"
            );
        }
    }

    /// Updates the set of name servers after the configured `names` were looked up: adds new
    /// addresses, and removes obsolete ones. `names_by_address` maps each resolved address to the
    /// name that it came from.
    fn update_servers(
        &mut self,
        names: &[String],
        names_by_address: BTreeMap<SocketAddr, String>,
        now: Instant,
    ) {
        let have_all_lookups_failed = names_by_address.is_empty();
        self.servers.retain(|address, server| {
            if let Some(name) = names_by_address.get(address) {
                server.configured_address.clone_from(name);
                return true;
            }

            // No name resolved to this address, but the cause may be a temporary DNS failure. So if
            // the name server's name is still configured, keep the name server in two cases: all
            // lookups have failed, or this broker is still registered with it.
            let is_configured = names.contains(&server.configured_address);
            let is_kept = is_configured && (have_all_lookups_failed || server.is_registered());
            if !is_kept {
                tracing::info!("no longer using the name server {address}");
                // Closing the connection makes the name server remove this broker.
                if let Some(connection) = &server.connection {
                    connection.close();
                }
            }
            is_kept
        });

        for (address, name) in names_by_address {
            self.servers.entry(address).or_insert_with(|| {
                tracing::info!("using the name server {address}");
                NameServer::new(name, now)
            });
        }
    }

    /// Schedules a new registration with each name server whose connection has closed.
    fn check_connections(&mut self, now: Instant) {
        let mut last_error = None;
        for (address, server) in &mut self.servers {
            if server.connection.take_if(|c| !c.is_open()).is_some() {
                server.log_failure(*address, "the connection was closed");
                server.next_registration_at = now;
                last_error = Some(format!("{address}: connection closed"));
            }
        }
        if let Some(error) = last_error {
            self.set_last_error(error);
        }
    }

    /// If this broker has just stopped being master, waits until the name servers no longer list it
    /// as the master. Normally that happens when its *successor*, the new master, registers.
    ///
    /// During the wait, clients still send their requests to this broker, and this broker forwards
    /// them to the successor. Without the wait, this broker would give up its entry too early. The
    /// routes would then have no master, and a client would cache such a route for 30 s.
    ///
    /// The wait ends early if this broker knows no master to forward to, has used up the grace
    /// period of its shutdown, or becomes master again. The wait lasts at most
    /// [`SUCCESSOR_TIMEOUT`].
    async fn await_successor(&mut self, broker: &BrokerState) {
        if !self.is_former_master(&broker.node.role.current()) {
            return;
        }

        // This makes `is_former_master` false, so that the broker waits only once.
        self.is_registered_as_elected_master = false;

        // Poll each name server until it no longer shows this broker as the master.
        let election_timeout = broker.node.settings.election_timeout.duration();
        let mut successor_polls = JoinSet::new();
        for (address, _) in self.servers.iter().filter(|(_, s)| s.is_registered()) {
            let client = self.client.clone();
            let address = address.to_string();
            let broker_name = broker.node.name().to_owned();
            let own_address = broker.node.address();
            runtime::task::spawn_in(&mut successor_polls, async move {
                loop {
                    let shown_master =
                        master_at(&client, &address, &broker_name, election_timeout).await;
                    if shown_master.as_ref() != Some(&own_address) {
                        break;
                    }
                    tokio::time::sleep(SUCCESSOR_POLL_INTERVAL).await;
                }
            });
        }

        let mut promotion_watch = broker.node.role.subscribe();
        let cannot_forward = async {
            // Give up if no master is known, but only after the time for two elections. Two may be
            // needed, because the first successor may fail at once.
            tokio::time::sleep(2 * election_timeout).await;
            let mut master_watch = broker.node.role.subscribe();
            let _ = master_watch
                .wait_for(|role| role.master.address.is_none())
                .await;
        };

        // Wait until all polls have ended, or until there is a reason to stop early.
        tokio::select! {
            _ = tokio::time::timeout(SUCCESSOR_TIMEOUT, successor_polls.join_all()) => {}
            () = cannot_forward => {}
            () = self.state.shutdown_grace_period_ended.notified() => {}
            _ = promotion_watch.wait_for(|role| role.role == ReplicaRole::Master) => {}
        }
    }

    /// Whether the name servers still list this broker as the elected master, although `role` is no
    /// longer master.
    ///
    /// Such a broker must not register its new role before the new master has registered. Otherwise
    /// the routes would be left without a master.
    fn is_former_master(&self, role: &RoleState) -> bool {
        self.is_registered_as_elected_master && role.role != ReplicaRole::Master
    }

    /// Schedules a complete registration with every name server as soon as possible.
    fn schedule_complete_registrations(&mut self) {
        let now = Instant::now();
        for server in self.servers.values_mut() {
            server.next_registration_at = now;
            server.must_register_again = server.is_registration_in_flight;
        }
    }

    /// Starts the complete registrations that are due. A *complete* registration has all of this
    /// broker's topics. Each name server has its own due time.
    fn register_due(&mut self, broker: &Arc<BrokerState>) {
        let now = Instant::now();
        let role = broker.node.role.current();

        // A broker without a role does not register. Postpone the registrations, because the main
        // loop does not sleep while a registration is due.
        if role.role == ReplicaRole::Undecided {
            let retry_at = now + MAX_RETRY_DELAY;
            for server in self.servers.values_mut() {
                server.next_registration_at = server.next_registration_at.max(retry_at);
            }
            return;
        }

        let is_due = |server: &NameServer| {
            !server.is_registration_in_flight && server.next_registration_at <= now
        };
        if !self.servers.values().any(is_due) {
            return;
        }

        // If this broker has just stopped being master, it must not register before the new master.
        // Otherwise the routes would have no master (see `await_successor`).
        if self.is_former_master(&role) {
            return;
        }

        // Note the role that is being registered, so that `is_former_master` notices its loss.
        self.is_registered_as_elected_master =
            role.role == ReplicaRole::Master && broker.node.elects_master();

        let registration = Registration::new(
            broker,
            &role,
            TopicSelection::All,
            self.last_topic_change_seq,
        );

        // If a name server already has the current topics, a master with a fixed role may skip the
        // registration. A slave may not, because it needs the master's address from the response.
        // An elected master may not either, because a deposed master may have overwritten its entry
        // in the name server.
        let may_skip_registration = !broker.node.config().force_register
            && role.role == ReplicaRole::Master
            && !broker.node.elects_master();

        for (&address, server) in &mut self.servers {
            if !is_due(server) {
                continue;
            }
            server.begin_registration(&registration);
            server.changed_topics.clear();

            // A name server that knows this broker may already have the current topic table. In two
            // cases, ask for the version of its table first:
            // - The table is large. If the version is current, a *keepalive* (a registration
            //   without topics) is enough.
            // - The registration may be skipped. If the version is current, nothing is sent.
            //
            // In all other cases, `VersionCheck::Skip` omits the question and sends the table.
            let knows_broker =
                server.is_registered() && server.registered_broker_id == role.broker_id;
            let version_check = if knows_broker && registration.needs_several_frames() {
                VersionCheck::KeepaliveIfCurrent
            } else if knows_broker && may_skip_registration {
                VersionCheck::NothingIfCurrent
            } else {
                VersionCheck::Skip
            };
            let call = registration.clone().send(
                self.client.clone(),
                address,
                registration_timeout(broker),
                version_check,
            );
            runtime::task::spawn_in(&mut self.in_flight_registrations, call);
        }
    }

    /// Sends BROKER_HEARTBEAT (904) to the name servers, if acting masters are enabled. Returns the
    /// delay until the next heartbeat.
    ///
    /// 4.x name servers ignore this request, and only expect a registration every 120 s.
    fn send_heartbeats(&self, broker: &BrokerState) -> Duration {
        let config = broker.node.config();
        let period_ms = u64::try_from(config.broker_heartbeat_interval).unwrap_or(1_000);
        let period = Duration::from_millis(period_ms);
        let role = broker.node.role.current();
        if !config.enable_slave_acting_master || role.role == ReplicaRole::Undecided {
            return period;
        }

        let servers = self.servers.values().filter(|s| s.is_registered());
        for connection in servers.filter_map(|server| server.connection.as_ref()) {
            let heartbeat = RemotingCommand::request(request_code::BROKER_HEARTBEAT);
            connection.oneway(with_identity(heartbeat, broker, role.broker_id));
        }
        period
    }

    /// Registers the changed `topics` with the name servers that already have this broker's other
    /// topics. Only one registration with a name server is in flight at a time. So if one is in
    /// flight now, that name server gets the topics afterwards.
    fn register_topics(&mut self, broker: &Arc<BrokerState>, topics: &[String]) {
        let role = broker.node.role.current();
        if role.role == ReplicaRole::Undecided {
            return;
        }

        let registration = Registration::new(
            broker,
            &role,
            TopicSelection::Named(topics),
            self.last_topic_change_seq,
        );

        // Schedule a complete registration, which has all topics, if the changed topics have all
        // been deleted meanwhile. Also do so if this broker has just stopped being master. Such a
        // broker must not register before the new master has, and a scheduled registration waits
        // for that.
        if registration.topics.is_empty() || self.is_former_master(&role) {
            return self.schedule_complete_registrations();
        }

        // Send nothing now to a name server with which this broker is not registered. That name
        // server gets a complete registration soon. Sending it only `topics` could fail, because a
        // name server refuses a first registration that has only one topic.
        for (&address, server) in &mut self.servers {
            if server.is_registration_in_flight {
                server.changed_topics.extend(topics.iter().cloned());
            } else if server.is_registered() && server.needs_all_topics(&registration) {
                server.next_registration_at = Instant::now();
            } else if server.is_registered() {
                server.begin_registration(&registration);
                let call = registration.clone().send(
                    self.client.clone(),
                    address,
                    registration_timeout(broker),
                    VersionCheck::Skip,
                );
                runtime::task::spawn_in(&mut self.in_flight_registrations, call);
            }
        }
    }

    /// Sends the name server at `address` the topics that changed while the previous registration
    /// with that name server was in flight.
    fn register_deferred_topics(&mut self, broker: &BrokerState, address: SocketAddr) {
        let role = broker.node.role.current();
        let is_former_master = self.is_former_master(&role);
        let Some(server) = self.servers.get_mut(&address) else {
            return;
        };
        let topics: Vec<String> = std::mem::take(&mut server.changed_topics)
            .into_iter()
            .collect();
        if topics.is_empty() {
            return;
        }

        let registration = Registration::new(
            broker,
            &role,
            TopicSelection::Named(&topics),
            self.last_topic_change_seq,
        );

        // Schedule a complete registration, which has all topics, if the changed topics have all
        // been deleted meanwhile. Also do so if this broker has just stopped being master. Such a
        // broker must not register before the new master has, and a scheduled registration waits
        // for that.
        if registration.topics.is_empty()
            || is_former_master
            || server.needs_all_topics(&registration)
        {
            server.next_registration_at = Instant::now();
            return;
        }

        server.begin_registration(&registration);
        let call = registration.send(
            self.client.clone(),
            address,
            registration_timeout(broker),
            VersionCheck::Skip,
        );
        runtime::task::spawn_in(&mut self.in_flight_registrations, call);
    }

    /// Handles a finished registration with one name server: records the result, and schedules the
    /// next registration. From the response, a slave learns its master's address, and a master
    /// learns which topics are ordered.
    fn handle_outcome(&mut self, broker: &BrokerState, outcome: RegistrationOutcome) {
        let period = registration_period(broker);
        let RegistrationOutcome {
            address,
            last_topic_change_seq,
            broker_id: registered_broker_id,
            result,
        } = outcome;
        let Some(server) = self.servers.get_mut(&address) else {
            return;
        };
        let now = Instant::now();
        let role = broker.node.role.current();
        server.is_registration_in_flight = false;

        let response = match result {
            Ok(response) => response,
            Err(error) => {
                server.schedule_retry(address, &error, now);
                self.set_last_error(format!("{address}: {error}"));
                self.publish_status();
                return;
            }
        };
        server.mark_registered(
            address,
            response.connection,
            registered_broker_id,
            last_topic_change_seq,
        );

        // Remember the master that this name server has reported.
        let mut is_master_unknown = false;
        if let Some(master) = response.master {
            is_master_unknown = role.role == ReplicaRole::Slave && master.address.is_none();
            server.last_reported_master = Some((now, master));
        }

        // Schedule the next registration. The finished registration is *stale* if, while it was in
        // flight, the broker id changed or a complete registration (with all topics) was requested.
        // After a stale registration, register again at once. A slave that does not know its master
        // registers again soon, to get the master's address.
        let is_stale = server.must_register_again || registered_broker_id != role.broker_id;
        server.must_register_again = false;
        server.next_registration_at = if is_stale {
            now
        } else if is_master_unknown {
            now + MASTER_LOOKUP_INTERVAL
        } else {
            now + period
        };

        // Apply what the response says about the ordered topics and the master.
        if role.role == ReplicaRole::Master
            && let Some(order_topics) = response.order_topics
        {
            broker
                .metadata
                .topics
                .update_order_topics(&order_topics.table);
        }
        self.state
            .has_ever_registered
            .store(true, Ordering::Release);
        self.learn_master(broker);

        // Send the topics that changed while the registration was in flight. After a stale
        // registration that is unnecessary, because a complete registration follows at once.
        if !is_stale {
            self.register_deferred_topics(broker, address);
        }
        self.publish_status();
    }

    /// Updates a slave's master address from the responses of the name servers. Does nothing if the
    /// master is elected, because then the election decides.
    fn learn_master(&mut self, broker: &BrokerState) {
        if broker.node.elects_master() {
            return;
        }

        let reports = self
            .servers
            .values()
            .filter(|s| s.is_registered())
            .filter_map(|s| s.last_reported_master.clone());
        Leadership::of(broker).update_master(|current_master| {
            let reported = reported_master(reports, current_master, &broker.node.address());
            // A name server that has just restarted does not know the master for a while. So keep
            // the master's address as long as the master still answers this slave.
            let is_kept = reported.address.is_none() && broker.metadata_sync.is_master_reachable();
            if !is_kept && *current_master != reported {
                match &reported.address {
                    Some(master) => {
                        tracing::info!("the name servers say that the master is {master}")
                    }
                    None => tracing::info!("the name servers know no master of this group"),
                }
                *current_master = reported;
            }
        });

        self.warn_without_master(broker, Instant::now());
    }

    /// Warns when a slave has had no master for a while. A common cause is that its `brokerName`
    /// differs from its master's.
    fn warn_without_master(&mut self, broker: &BrokerState, now: Instant) {
        let role = broker.node.role.current();
        let lacks_master = role.role == ReplicaRole::Slave
            && !broker.node.elects_master()
            && role.master.address.is_none();
        if self.missing_master.should_log(lacks_master, now) {
            let name = broker.node.name();
            tracing::warn!(
                "the name servers know no master for this slave: no broker with brokerName={name} and brokerId=0 is registered. Until there is one, this slave copies no topics or groups. Check that both have the same brokerName and the same name servers"
            );
        }
    }

    /// Waits up to `UNREGISTER_TIMEOUT` for the registrations in flight to finish. A finished
    /// registration cannot arrive at a name server after the broker has unregistered. The responses
    /// also tell the broker under which id each name server lists it.
    async fn await_registrations(&mut self, broker: &BrokerState) {
        let deadline = Instant::now() + UNREGISTER_TIMEOUT;
        while let Ok(Some(joined)) =
            tokio::time::timeout_at(deadline, self.in_flight_registrations.join_next()).await
        {
            if let Ok(outcome) = joined {
                self.handle_outcome(broker, outcome);
            }
        }
    }

    /// Unregisters this broker from every name server.
    ///
    /// A request to unregister names a broker id, and a 4.x name server removes whichever broker
    /// has that id. The former master of a dledger group is registered with id 0, but the new
    /// master may have id 0 by now. So unregistering id 0 could remove the new master.
    ///
    /// A member of a dledger group therefore takes two steps:
    ///
    /// 1. It registers again, with its *member id* (its id in the Raft group) as the broker id.
    ///    This removes the entry for id 0, but only if that entry still has this broker's address.
    /// 2. It unregisters its member id.
    async fn unregister(&mut self, broker: &BrokerState) {
        // If this broker has just stopped being master, let the new master register first.
        self.await_successor(broker).await;

        // This is `None` outside a dledger group.
        let member_registration = self.member_id_registration(broker);

        let mut calls = JoinSet::new();
        for (&address, server) in self.servers.iter_mut().filter(|(_, s)| s.is_registered()) {
            // Register with the member id first, unless this name server already knows the broker
            // under that id.
            let reregistration = member_registration
                .clone()
                .filter(|registration| registration.broker_id != server.registered_broker_id);
            let broker_id = match &reregistration {
                Some(registration) => registration.broker_id,
                None => server.registered_broker_id,
            };
            let unregister_request = with_identity(
                RemotingCommand::request(request_code::UNREGISTER_BROKER),
                broker,
                broker_id,
            );
            server.connection = None;
            server.last_reported_master = None;

            let client = self.client.clone();
            runtime::task::spawn_in(&mut calls, async move {
                let name_server = address.to_string();
                let unregistration = async {
                    if let Some(registration) = reregistration {
                        let request = registration.keepalive_request();
                        call(&client, &name_server, request, UNREGISTER_TIMEOUT).await?;
                    }
                    call(
                        &client,
                        &name_server,
                        unregister_request,
                        UNREGISTER_TIMEOUT,
                    )
                    .await
                };
                (address, unregistration.await)
            });
        }

        while let Some(joined) = calls.join_next().await {
            if let Ok((address, Err(error))) = joined {
                tracing::warn!(%address, %error, "could not unregister");
            }
        }
        self.publish_status();
    }

    /// Prepares a registration that has no topics, and that uses this broker's dledger member id as
    /// the broker id. Returns `None` if the broker is not in a dledger group.
    fn member_id_registration(&self, broker: &BrokerState) -> Option<Registration> {
        let group = broker.node.settings.dledger.as_ref()?;
        let role = RoleState {
            broker_id: i64::try_from(group.self_id).unwrap_or(i64::MAX),
            ..RoleState::clone(&broker.node.role.current())
        };
        let no_topics = TopicSelection::Named(&[]);
        Some(Registration::new(
            broker,
            &role,
            no_topics,
            self.last_topic_change_seq,
        ))
    }

    /// Publishes the progress of the registrations to other threads. Wakes the threads that are
    /// waiting for their topic changes to be registered.
    fn publish_status(&self) {
        let registered_count = self.servers.values().filter(|s| s.is_registered()).count();
        self.state
            .known_server_count
            .store(self.servers.len(), Ordering::Release);
        self.state
            .registered_server_count
            .store(registered_count, Ordering::Release);
        if registered_count == self.servers.len() {
            *self.state.last_error.lock() = None;
        }

        // A topic change counts as registered once every connected name server has it. If no name
        // server is connected, there is nothing to wait for, so all changes count as registered.
        let change_seqs = self
            .servers
            .values()
            .filter(|s| s.is_registered())
            .map(|s| s.registered_topic_change_seq);
        let registered_seq = change_seqs.min().unwrap_or(self.last_topic_change_seq);
        self.state
            .registered_topic_change_count
            .store(registered_seq, Ordering::Release);
        self.state.topic_changes_registered.notify_waiters();
    }

    fn set_last_error(&self, error: String) {
        *self.state.last_error.lock() = Some(error);
    }
}

/// Returns the broker id and, for a master, its term. If either value changes, the broker must
/// register again.
///
/// The term matters when a master is re-elected. Another member may have registered as master
/// between the two terms, without the re-elected master noticing.
fn registration_key(role: &RoleState) -> (i64, u64) {
    match role.role {
        ReplicaRole::Master => (role.broker_id, role.term),
        ReplicaRole::Slave | ReplicaRole::Undecided => (role.broker_id, 0),
    }
}

fn resolve_interval(broker: &BrokerState) -> Duration {
    Duration::from_millis(
        u64::try_from(broker.node.settings.raw_config.namesrv_resolve_interval_ms).unwrap_or(2_000),
    )
}

fn registration_timeout(broker: &BrokerState) -> Duration {
    Duration::from_millis(
        u64::try_from(broker.node.config().register_broker_timeout_mills).unwrap_or(6_000),
    )
}

/// The interval of complete registrations: `registerNameServerPeriod`, within upstream's limits.
fn registration_period(broker: &BrokerState) -> Duration {
    let period_ms = u64::try_from(broker.node.config().register_name_server_period).unwrap_or(0);
    Duration::from_millis(period_ms.clamp(*PERIOD_MS.start(), *PERIOD_MS.end()))
}

/// Adds the fields that identify this broker to a request to a name server.
fn with_identity(
    command: RemotingCommand,
    broker: &BrokerState,
    broker_id: i64,
) -> RemotingCommand {
    let config = &broker.node.settings.raw_config;
    command
        .with_ext("brokerName", config.broker_name.as_str())
        .with_ext("brokerAddr", broker.node.address())
        .with_ext("clusterName", config.broker_cluster_name.as_str())
        .with_ext("brokerId", broker_id.to_string())
}

/// The topics in a registration.
#[derive(Clone, Copy)]
enum TopicSelection<'a> {
    All,
    Named(&'a [String]),
}

/// Selects whether a registration begins by asking the name server for its version of the topic
/// table. If that version is current, the broker need not send the topics.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VersionCheck {
    /// Do not ask for the name server's version, and always send the topics.
    Skip,
    /// Ask for the name server's version. If it is current, send only a registration without
    /// topics.
    KeepaliveIfCurrent,
    /// Ask for the name server's version. If it is current, send no registration at all.
    NothingIfCurrent,
}

/// One registration with a name server. Each frame is encoded only when it is sent, so that a large
/// topic table is never in memory as text all at once.
#[derive(Clone)]
struct Registration {
    /// The sequence number of the last topic change that this registration contains.
    last_topic_change_seq: u64,
    /// The broker id that this registration uses.
    broker_id: i64,
    /// The request without its body.
    command: RemotingCommand,
    /// The request that asks whether a name server already has `version`.
    version_query: RemotingCommand,
    version: DataVersion,
    /// The topics to register, sorted by name.
    topics: Arc<[Arc<Topic>]>,
    has_all_topics: bool,
    /// `brokerPermission`, which limits the permissions of every topic. If this broker is a master
    /// with a fixed role, the write permission is removed while its disk hangs.
    broker_permission: i32,
}

impl Registration {
    /// Prepares a registration of the broker in the given `role`, with the topics in `selection`.
    /// Selected topics that no longer exist are left out. `last_topic_change_seq` is the sequence
    /// number of the last topic change that the registration includes.
    fn new(
        broker: &BrokerState,
        role: &RoleState,
        selection: TopicSelection<'_>,
        last_topic_change_seq: u64,
    ) -> Self {
        let table = broker.metadata.topics.snapshot();
        let topics: Arc<[Arc<Topic>]> = match selection {
            TopicSelection::All => table.sorted().into(),
            TopicSelection::Named(names) => {
                let sorted_names: BTreeSet<&String> = names.iter().collect();
                sorted_names
                    .into_iter()
                    .filter_map(|name| table.get(name))
                    .cloned()
                    .collect()
            }
        };

        let config = broker.node.config();
        let is_acting_master_enabled = config.enable_slave_acting_master;
        let broker_id = role.broker_id;

        // Send the role's election term as the state version. A 5.x name server refuses to replace
        // a master with a broker that has a lower state version. So a deposed master cannot
        // displace this broker.
        let version = DataVersion {
            state_version: i64::try_from(role.term).unwrap_or(i64::MAX),
            ..*table.version()
        };
        let version_query = with_identity(
            RemotingCommand::request(request_code::QUERY_DATA_VERSION),
            broker,
            broker_id,
        )
        .json_body(&version);

        let mut register_request = with_identity(
            RemotingCommand::request(request_code::REGISTER_BROKER),
            broker,
            broker_id,
        )
        .with_ext("haServerAddr", broker.node.ha_address())
        .with_ext("compressed", "false")
        .with_ext("enableActingMaster", is_acting_master_enabled.to_string());
        if config.grpc_server_port != 0 {
            register_request =
                register_request.with_ext(GRPC_PORT_FIELD, config.grpc_server_port.to_string());
        }
        if is_acting_master_enabled {
            let timeout = config.broker_not_active_timeout_millis;
            register_request =
                register_request.with_ext("heartbeatTimeoutMillis", timeout.to_string());
        }

        // While the log of a master with a fixed role is stalled, register its topics as read-only,
        // so that producers choose other broker groups.
        let mut broker_permission = config.broker_permission;
        if crate::watchdog::must_turn_producers_away(broker) {
            broker_permission &= !perm::WRITE;
        }

        Self {
            last_topic_change_seq,
            broker_id,
            command: register_request,
            version_query,
            version,
            topics,
            has_all_topics: matches!(selection, TopicSelection::All),
            broker_permission,
        }
    }

    /// Whether the registration needs more than one frame.
    fn needs_several_frames(&self) -> bool {
        frame_end(&self.topics, 0) < self.topics.len()
    }

    /// Encodes the frame that begins with the topic at index `start`. Also returns the index at
    /// which the next frame begins.
    fn frame(&self, start: usize) -> (RemotingCommand, usize) {
        let end = frame_end(&self.topics, start);
        let mut version = self.version;
        if end < self.topics.len() {
            // Every frame except the last gets a unique negative version counter. The real version
            // of a topic table is never negative. So the name server stores the real version only
            // with the last frame, when it has received all topics.
            version.counter = -1 - i64::try_from(start).unwrap_or(0);
        }

        // If the complete table is split over several frames, each frame states which range of
        // topic names it covers.
        let mut command = self.request_with_topics(version, &self.topics[start..end]);
        if self.has_all_topics && end - start < self.topics.len() {
            if let Some(previous) = start.checked_sub(1) {
                command = command.with_ext(TABLE_AFTER, self.topics[previous].name());
            }
            if end < self.topics.len() {
                command = command.with_ext(TABLE_UP_TO, self.topics[end - 1].name());
            }
        }
        (command, end)
    }

    /// A registration without topics: it only says that the broker is alive.
    fn keepalive_request(&self) -> RemotingCommand {
        self.request_with_topics(self.version, &[])
    }

    /// Encodes a REGISTER_BROKER request with this version and these topics.
    fn request_with_topics(
        &self,
        data_version: DataVersion,
        topics: &[Arc<Topic>],
    ) -> RemotingCommand {
        // If the broker lacks the read or the write permission, its topics are registered without
        // that permission too.
        let read_write = perm::READ | perm::WRITE;
        let is_restricted = self.broker_permission & read_write != read_write;
        let table_entry = |topic: &Arc<Topic>| {
            let mut config = topic.config.clone();
            // The queue mapping of a static topic is sent separately, in `mappings`.
            config.mapping_detail = None;
            if is_restricted {
                config.perm &= self.broker_permission;
            }
            (config.topic_name.clone(), config)
        };

        let mappings: BTreeMap<_, _> = topics
            .iter()
            .filter_map(|topic| {
                let mapping = topic.config.mapping_detail.as_ref()?;
                Some((topic.name().to_owned(), mapping.info()))
            })
            .collect();

        let body = RegisterBrokerBody {
            topic_config_serialize_wrapper: TopicConfigSerializeWrapper {
                data_version,
                topic_config_table: topics.iter().map(table_entry).collect(),
                topic_queue_mapping_info_map: (!mappings.is_empty()).then_some(mappings),
                ..Default::default()
            },
            ..Default::default()
        };

        let bytes = json::to_vec(&body, json::MessageQueueJsonKeyStyle::Escaped);
        let crc = body_crc(&bytes);
        self.command
            .clone()
            .with_ext("bodyCrc32", crc.to_string())
            .with_body(bytes)
    }

    async fn send(
        self,
        client: RemotingClient,
        address: SocketAddr,
        timeout: Duration,
        version_check: VersionCheck,
    ) -> RegistrationOutcome {
        RegistrationOutcome {
            address,
            last_topic_change_seq: self.last_topic_change_seq,
            broker_id: self.broker_id,
            result: self
                .try_send(&client, &address.to_string(), timeout, version_check)
                .await,
        }
    }

    /// Sends this registration to the name server at `address`.
    ///
    /// Unless `version_check` is `Skip`, this method first asks whether the name server already has
    /// this version of the topic table. If so, the topics are not sent. With `KeepaliveIfCurrent`,
    /// the name server then gets a *keepalive*, which is a registration without topics. With
    /// `NothingIfCurrent`, it gets nothing.
    async fn try_send(
        self,
        client: &RemotingClient,
        address: &str,
        timeout: Duration,
        version_check: VersionCheck,
    ) -> Result<RegistrationResponse, RegistrationError> {
        let connection = client.connection(address).await?;

        let is_table_current = match version_check {
            VersionCheck::Skip => false,
            VersionCheck::KeepaliveIfCurrent | VersionCheck::NothingIfCurrent => {
                let response = call(client, address, self.version_query.clone(), timeout).await?;
                response.ext("changed") == Some("false")
            }
        };

        let response = match (is_table_current, version_check) {
            (false, _) => self.send_frames(client, address, timeout).await?,
            (true, VersionCheck::KeepaliveIfCurrent) => {
                call(client, address, self.keepalive_request(), timeout).await?
            }
            // The name server has the current topics, so no registration is sent. Without a
            // response, there is no news about the ordered topics or the master.
            (true, _) => {
                return Ok(RegistrationResponse {
                    connection,
                    order_topics: None,
                    master: None,
                });
            }
        };

        // The response's body lists the ordered topics, and its header has the master's addresses.
        let order_topics = if response.body.is_empty() {
            None
        } else {
            Some(json::from_slice(&response.body).map_err(RegistrationError::Body)?)
        };
        let non_empty_ext_field = |field| {
            response
                .ext(field)
                .filter(|value| !value.is_empty())
                .map(str::to_owned)
        };
        Ok(RegistrationResponse {
            connection,
            order_topics,
            master: Some(MasterAddress {
                address: non_empty_ext_field("masterAddr"),
                ha_address: non_empty_ext_field("haServerAddr"),
            }),
        })
    }

    /// Sends the topics frame by frame, and returns the response to the last frame.
    async fn send_frames(
        &self,
        client: &RemotingClient,
        address: &str,
        timeout: Duration,
    ) -> Result<RemotingCommand, RegistrationError> {
        let mut start = 0;
        loop {
            let (command, end) = self.frame(start);
            let response = call(client, address, command, timeout).await?;
            if end >= self.topics.len() {
                return Ok(response);
            }
            start = end;
        }
    }
}

/// Sends a request to a name server. A response other than SUCCESS is an error.
async fn call(
    client: &RemotingClient,
    address: &str,
    command: RemotingCommand,
    timeout: Duration,
) -> Result<RemotingCommand, RegistrationError> {
    let response = client.invoke(address, command, timeout).await?;
    if response.code == response_code::SUCCESS {
        Ok(response)
    } else {
        Err(RegistrationError::Refused {
            code: response.code,
            remark: response.remark.unwrap_or_default(),
        })
    }
}

/// The master of a broker group according to one name server.
async fn master_at(
    client: &RemotingClient,
    name_server: &str,
    group: &str,
    timeout: Duration,
) -> Option<String> {
    let request = RemotingCommand::request(request_code::GET_BROKER_CLUSTER_INFO);
    let response = call(client, name_server, request, timeout).await;
    let mut info: ClusterInfo = json::from_slice(&response.ok()?.body).ok()?;
    let group = info.broker_addr_table.get_mut(group)?;
    group.broker_addrs.remove(&MASTER_ID)
}

/// Creates `topic`, which this broker has created automatically, on every other master of the
/// cluster. Otherwise all messages of the topic would go to the broker that received the first
/// message.
async fn propagate_topic(
    client: RemotingClient,
    name_servers: Vec<SocketAddr>,
    broker: Arc<BrokerState>,
    topic: TopicConfig,
) {
    let masters = masters_without_topic(&client, name_servers, &broker, &topic.topic_name).await;

    let mut calls = JoinSet::new();
    for (broker_name, address) in masters {
        let command = create_topic_request(&topic);
        let client = client.clone();
        runtime::task::spawn_in(&mut calls, async move {
            let result = client.invoke(&address, command, PROPAGATE_TIMEOUT).await;
            (broker_name, result)
        });
    }

    while let Some(joined) = calls.join_next().await {
        match joined {
            Ok((_, Ok(response))) if response.code == response_code::SUCCESS => {}
            Ok((broker_name, Ok(response))) => tracing::warn!(
                topic = topic.topic_name,
                broker = broker_name,
                code = response.code,
                remark = response.remark,
                "could not create the topic on another master"
            ),
            Ok((broker_name, Err(error))) => {
                tracing::warn!(topic = topic.topic_name, broker = broker_name, %error, "could not create the topic on another master")
            }

            // The task has panicked or was cancelled.
            Err(_) => {}
        }
    }
}

/// Returns the addresses, by broker name, of the other masters of this cluster that lack `topic`
/// according to the name servers.
///
/// Masters that already have the topic are left out, so that creating the topic does not overwrite
/// their settings.
async fn masters_without_topic(
    client: &RemotingClient,
    name_servers: Vec<SocketAddr>,
    broker: &BrokerState,
    topic: &str,
) -> BTreeMap<String, String> {
    let mut masters: BTreeMap<String, String> = BTreeMap::new();
    let mut brokers_with_topic: BTreeSet<String> = BTreeSet::new();
    for server in name_servers {
        // Collect the masters of this cluster. A name server that does not answer is skipped.
        let name_server = server.to_string();
        let cluster_request = RemotingCommand::request(request_code::GET_BROKER_CLUSTER_INFO);
        let Ok(response) = call(client, &name_server, cluster_request, PROPAGATE_TIMEOUT).await
        else {
            continue;
        };
        let Ok(cluster_info) = json::from_slice::<ClusterInfo>(&response.body) else {
            continue;
        };
        for broker_group in cluster_info.broker_addr_table.into_values() {
            if broker_group.cluster == broker.node.settings.raw_config.broker_cluster_name
                && let Some(address) = broker_group.broker_addrs.get(&MASTER_ID)
            {
                masters.insert(broker_group.broker_name, address.clone());
            }
        }

        // Collect the brokers that already have the topic.
        let route_request = RemotingCommand::request(request_code::GET_ROUTEINFO_BY_TOPIC)
            .with_ext("topic", topic)
            .with_ext("acceptStandardJsonOnly", "true");
        if let Ok(response) = call(client, &name_server, route_request, PROPAGATE_TIMEOUT).await
            && let Ok(route) = json::from_slice::<TopicRouteData>(&response.body)
        {
            brokers_with_topic.extend(route.queue_datas.into_iter().map(|q| q.broker_name));
        }
    }

    masters.retain(|name, _| name != broker.node.name() && !brokers_with_topic.contains(name));
    masters
}

/// The UPDATE_AND_CREATE_TOPIC request that creates this topic on another broker.
fn create_topic_request(topic: &TopicConfig) -> RemotingCommand {
    RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC)
        .with_ext("topic", topic.topic_name.as_str())
        .with_ext(
            "defaultTopic",
            protocol::constants::AUTO_CREATE_TOPIC_KEY_TOPIC,
        )
        .with_ext("readQueueNums", topic.read_queue_nums.to_string())
        .with_ext("writeQueueNums", topic.write_queue_nums.to_string())
        .with_ext("perm", topic.perm.to_string())
        .with_ext("topicFilterType", "SINGLE_TAG")
        .with_ext("topicSysFlag", topic.topic_sys_flag.to_string())
        .with_ext("order", topic.order.to_string())
}

/// The end index of the frame that begins with the topic at index `start`. Each frame has at least
/// one topic.
fn frame_end(topics: &[Arc<Topic>], start: usize) -> usize {
    let mut frame_bytes = 0;
    let mut fitting_count: usize = 0;
    for topic in &topics[start..] {
        frame_bytes += estimated_json_bytes(topic);
        if frame_bytes > TOPIC_BYTES_PER_FRAME {
            break;
        }
        fitting_count += 1;
    }
    (start + fitting_count.max(1)).min(topics.len())
}

/// The approximate size of a topic in the body of a registration.
fn estimated_json_bytes(topic: &Topic) -> usize {
    let mapping_bytes = topic.config.mapping_detail.as_ref().map_or(0, |mapping| {
        json::to_vec(&mapping.info(), json::MessageQueueJsonKeyStyle::Escaped).len()
    });
    // Quotes, a colon and a comma add 6 bytes to each attribute.
    let attribute_bytes: usize = topic
        .config
        .attributes
        .iter()
        .map(|(key, value)| key.len() + value.len() + 6)
        .sum();
    TOPIC_BYTES + 2 * topic.name().len() + mapping_bytes + attribute_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn master(address: Option<&str>, ha: Option<&str>) -> MasterAddress {
        MasterAddress {
            address: address.map(str::to_owned),
            ha_address: ha.map(str::to_owned),
        }
    }

    #[test]
    fn a_missing_master_is_logged_after_a_grace_period_and_then_once_per_interval() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut masterless = MissingMasterTracker::default();
        let logged: Vec<u64> = (0..100)
            .filter(|s| masterless.should_log(true, at(*s)))
            .collect();
        assert_eq!(logged, [10, 70]);
        assert!(!masterless.should_log(false, at(100)));
        assert!(!masterless.should_log(true, at(101)), "the master restarts");
        assert!(masterless.should_log(true, at(111)));
    }

    #[test]
    fn a_large_topic_table_is_split_into_frames_and_only_the_last_has_the_real_version() {
        let topics: Arc<[Arc<Topic>]> = (0..20_000)
            .map(|n| {
                Arc::new(Topic::new(
                    TopicConfig::new(format!("orders-{n:05}"), 4, 6),
                    None,
                ))
            })
            .collect();

        let version = DataVersion {
            counter: 7,
            ..DataVersion::default()
        };
        let registration = Registration {
            last_topic_change_seq: 0,
            broker_id: 0,
            command: RemotingCommand::request(request_code::REGISTER_BROKER),
            version_query: RemotingCommand::request(request_code::QUERY_DATA_VERSION),
            version,
            topics: Arc::clone(&topics),
            has_all_topics: true,
            broker_permission: perm::READ,
        };
        assert!(registration.needs_several_frames());

        let mut next = 0;
        let mut after = None;
        let mut names = Vec::new();
        let mut versions = BTreeSet::new();
        while next < topics.len() {
            let (frame, end) = registration.frame(next);
            assert!(
                frame.body.len() <= TOPIC_BYTES_PER_FRAME,
                "{}",
                frame.body.len()
            );
            let body: RegisterBrokerBody = json::from_slice(&frame.body).unwrap();
            let wrapper = body.topic_config_serialize_wrapper;
            let is_last = end == topics.len();
            assert_eq!(wrapper.data_version == version, is_last);
            versions.insert(wrapper.data_version.counter);
            assert_eq!(frame.ext(TABLE_AFTER), after.as_deref());
            after = (!is_last).then(|| topics[end - 1].name().to_owned());
            assert_eq!(frame.ext(TABLE_UP_TO), after.as_deref());
            let rows = wrapper.topic_config_table;
            assert!(rows.values().all(|topic| topic.perm == perm::READ));
            names.extend(rows.into_keys());
            next = end;
        }

        assert!(versions.len() > 2, "a version for each frame: {versions:?}");
        let all: Vec<_> = topics.iter().map(|t| t.name().to_owned()).collect();
        assert_eq!(names, all);
        let small = Registration {
            topics: topics[..3].into(),
            ..registration
        };
        assert!(!small.needs_several_frames());

        let (frame, _) = small.frame(0);
        assert_eq!(
            (frame.ext(TABLE_AFTER), frame.ext(TABLE_UP_TO)),
            (None, None)
        );
    }

    #[test]
    fn a_master_that_was_elected_again_registers_again_and_a_slave_does_not() {
        let role = |role: ReplicaRole, broker_id: i64, term: u64| RoleState {
            role,
            broker_id,
            master: MasterAddress::default(),
            term,
        };
        let of = |of: ReplicaRole, id: i64, term: u64| registration_key(&role(of, id, term));
        assert_ne!(of(ReplicaRole::Master, 0, 3), of(ReplicaRole::Master, 0, 5));
        assert_ne!(of(ReplicaRole::Master, 0, 3), of(ReplicaRole::Slave, 1, 3));
        assert_eq!(of(ReplicaRole::Slave, 2, 3), of(ReplicaRole::Slave, 2, 4));
    }

    #[test]
    fn the_newest_reported_master_wins_and_is_kept_if_no_name_server_responds() {
        let old = Instant::now();
        let new = Instant::now() + Duration::from_secs(1);
        let a = master(Some("1:1"), Some("1:2"));
        let b = master(Some("2:1"), Some("2:2"));
        let none = master(None, None);
        let chosen = |words: Vec<(Instant, MasterAddress)>, before: &MasterAddress| {
            reported_master(words.into_iter(), before, "9:9")
        };
        assert_eq!(chosen(vec![(new, b.clone()), (old, a.clone())], &none), b);
        assert_eq!(
            chosen(vec![(old, a.clone()), (new, none.clone())], &none),
            a,
            "a name server that just began knows less, not more"
        );
        assert_eq!(
            chosen(vec![(new, none.clone())], &a),
            master(None, Some("1:2")),
            "the stream is kept"
        );
        assert_eq!(chosen(vec![], &a), a);
        assert_eq!(
            chosen(vec![(new, master(Some("9:9"), Some("9:8")))], &none),
            none,
            "nobody is his own master"
        );
    }
}

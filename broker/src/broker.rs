//! Starts and stops a broker. At the start, it opens the store, binds the ports, registers with the
//! name servers and serves clients. At shutdown, it undoes these steps.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broker_core::access::plain;
use broker_core::access::plain::PlainAclManager;
use broker_core::access::users::AclUser;
use broker_core::ack::{PendingSendAckTable, SendAckLevel, SendResponseEncoder};
use broker_core::config_file::{ConfigFileError, ConfigFileWriter};
use broker_core::delay::delivery::DueMessageDeliverer;
use broker_core::delay::schedule::{DelayLevels, ScheduleMessageService};
use broker_core::delay::timers::{PeerBrokerTimerProgress, TimerMessageService, TimerSettings};
use broker_core::leadership::Leadership;
use broker_core::metadata::changes::UnloggedMetadataChanges;
use broker_core::metadata::offset::ConsumerOffsetManager;
use broker_core::metadata::request_mode::MessageRequestModeManager;
use broker_core::metadata::shares::MetadataShares;
use broker_core::metadata::subscription::SubscriptionGroupManager;
use broker_core::metadata::topic::{STATE_TOPIC, TopicConfigManager};
use broker_core::metadata::users::AclUserManager;
use broker_core::node::registrar::{NamesrvRegistrar, RegistrarInputs};
use broker_core::node::role::ReplicaRole;
use broker_core::node::settings::BrokerSettings;
use broker_core::node::stats::BrokerStatsManager;
use broker_core::node::store_config::store_config;
use broker_core::node::{BrokerLifecyclePhase, BrokerNode, BrokerNodeInitParams};
use broker_core::state::BrokerMetadata;
use broker_core::state_log::{
    AclUserRecordCipher, StateLog, StateLogMetadataManagers, StateLogRecordError,
};
use broker_core::{BrokerState, config_file};
use config::broker::{BrokerConfig, BrokerRole};
use config::listeners::ExternalListener;
use remoting::server::{self, ServerConfig};
use remoting::{TlsContext, http};
use runtime::event_loop::EventLoop;
use runtime::net::TcpListener;
use runtime::sync::Mutex;
use store::{
    Clock, CommitLogWatermarks, Disk, DispatchedMessage, MessageStore, RealDisk, SystemClock,
};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::authorization::{Authorizer, watch_accounts};
use crate::background::BackgroundServices;
use crate::context::BrokerContext;
use crate::http::HealthProbeState;
use crate::master_services::MasterOnlyServices;
use crate::processor::{self, RequestDispatcher};
use crate::replication::dledger;
use crate::replication::dledger::service::{DLedgerHandle, DLedgerStartupState, RaftMemberOpener};
use crate::replication::ha::{self, HaService, metadata_sync};
use crate::replication::repair::{
    LogRepair, RepairSignal, repair_before_recovery, repair_unreadable_block, repair_until_opened,
    scrub,
};
use crate::retention::compaction::CompactionService;
use crate::transaction::transaction_check;
use crate::{forward, pull};
use crate::{gateway, registration, role_change, system_queues};

/// The number that is subtracted from the main port to get the VIP channel port.
const VIP_CHANNEL_PORT_OFFSET: u16 = 2;
/// The maximum number of waiting send responses that a store thread sends itself when the log
/// advances. If more responses are waiting, a worker thread sends them, so that the store thread
/// can continue to write or flush.
const MAX_INLINE_ACKS: usize = 8;
/// The interval of small periodic tasks, such as updating statistics and checking for flush
/// timeouts.
const TICK: Duration = Duration::from_secs(1);
/// The maximum time for which the broker holds back the response to a send that requires no flush.
/// The broker holds back responses to slow the producers down while the disk is slow. Clients give
/// up after 3 s.
const MAX_ACK_HOLD: Duration = Duration::from_secs(1);
/// At shutdown, the slaves get at least this much time to copy the end of the log. This holds even
/// if an earlier wait has already used up the shutdown grace period.
const MIN_FINAL_COPY_TIME: Duration = Duration::from_secs(1);
const EXPIRE_CLIENTS_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of output bytes that may be queued for a connection. If the client leaves
/// more unread, the broker stops reading from that connection.
const OUTBOX_LIMIT: usize = 4 * 1024 * 1024;

/// The reason why a broker did not start. Each error is displayed as one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum BrokerStartError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] config::broker::ConfigError),
    /// A port cannot be bound, because it is in use or the process lacks the permission.
    #[error("cannot listen on {address}")]
    Bind {
        /// Address and port.
        address: SocketAddr,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The store cannot be opened: it is in use, not writable, damaged, or of an unsupported kind.
    #[error(transparent)]
    Store(#[from] store::StoreError),
    /// A file in the store's `config` directory cannot be read.
    #[error(transparent)]
    ConfigFile(#[from] ConfigFileError),
    /// The log has state records of a format that this version does not read.
    #[error(transparent)]
    StateLog(#[from] StateLogRecordError),
    /// The dledger member cannot start.
    #[error("the member of the dledger group cannot start")]
    Group(#[source] io::Error),
    /// A file of controller mode cannot be read or written.
    #[error(transparent)]
    ReplicaStateFiles(io::Error),
    /// The settings of TLS, or a certificate, cannot be used.
    #[error(transparent)]
    Tls(#[from] remoting::tls::TlsSetupError),
    /// The files with accounts cannot be used.
    #[error(transparent)]
    Acl(#[from] plain::PlainAclError),
    /// `--export-metadata` cannot write a file.
    #[error("some files in config could not be written")]
    Export,
    /// A thread cannot be started.
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
}

/// Converts the plain ACL accounts in this directory into users.
fn migrated_users(directory: &Path) -> Result<Vec<AclUser>, plain::PlainAclError> {
    let mut users = Vec::new();
    for account in plain::raw_accounts(directory)? {
        match AclUser::migrated(&account) {
            Ok(user) => users.push(user),
            Err(reason) => {
                let name = &account.access_key;
                tracing::error!("no user can be made of the account {name}: {reason}");
            }
        }
    }
    Ok(users)
}

/// Returns the configuration of the store, after checking that the store can be opened. If the
/// check fails, no file has been changed.
async fn checked_store_config(
    settings: &BrokerSettings,
    tls: &Arc<TlsContext>,
) -> Result<store::StoreConfig, store::StoreError> {
    let mut config = store_config(settings, &settings.raw_config);
    config.raft_log = settings.dledger.as_ref().map(|_| Default::default());

    match MessageStore::check(&config) {
        Err(store::StoreError::LogMissing(_)) if ha::has_log_source(settings, tls).await => {
            tracing::warn!(
                "the commit log is missing, copying it from another member of the group"
            );
            ha::require_log_copy(&settings.raw_config).map_err(|source| store::StoreError::Io {
                action: "create a file in",
                path: config.root.clone(),
                source,
            })?;
            config.allows_missing_log = true;
        }
        result => result?,
    }
    Ok(config)
}

/// Reads the Raft state of a dledger member, and binds the member's port. Records in `store_config`
/// how far the log is committed. Returns `None` if the broker is not a dledger member.
fn prepare_dledger(
    settings: &BrokerSettings,
    store_config: &mut store::StoreConfig,
) -> Result<Option<DLedgerStartupState>, BrokerStartError> {
    let (Some(group), Some(directory)) = (&settings.dledger, &settings.commit_log_path) else {
        return Ok(None);
    };

    let address = SocketAddr::new(settings.bind_address, group.port);
    let startup = dledger::service::prepare(group, directory.clone(), address)
        .map_err(|source| BrokerStartError::Bind { address, source })?;
    store_config.raft_log = Some(store::RaftLogOpenState {
        committed_phy_offset: startup.committed_phy_offset,
    });
    Ok(Some(startup))
}

/// Opens and recovers the store, on a thread that may block.
async fn open_store(
    config: store::StoreConfig,
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
) -> Result<Arc<MessageStore>, store::StoreError> {
    let task =
        runtime::task::spawn_blocking(move || MessageStore::open_with_disk(config, clock, disk));
    match task.await {
        Ok(result) => result,
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
}

/// Opens the store, after repairing the parts of its log that recovery needs.
async fn repair_and_open_store(
    settings: &BrokerSettings,
    tls: &Arc<TlsContext>,
    listeners: &ClientPortListeners,
    config: &store::StoreConfig,
    clock: &Arc<dyn Clock>,
    disk: &Arc<dyn Disk>,
) -> Result<Arc<MessageStore>, store::StoreError> {
    let listener = listeners.main_listener();
    let port = listeners.main_address.port();
    let mut repair_count =
        repair_before_recovery(settings, tls, listener, port, config, disk).await;

    loop {
        let error = match open_store(config.clone(), Arc::clone(clock), Arc::clone(disk)).await {
            Ok(store) => {
                store.count_earlier_repairs(repair_count);
                return Ok(store);
            }
            Err(error) => error,
        };

        let store::StoreError::UnreadableLog { failed_read, .. } = &error else {
            return Err(error);
        };
        let range = failed_read.clone();
        match repair_unreadable_block(settings, tls, listener, port, config, disk, range).await {
            Some(count) => repair_count += count,
            None => return Err(error),
        }
    }
}

/// Saves the topics and groups with which the broker starts.
async fn persist_metadata(state: &BrokerState) {
    state.metadata.topics.persist();
    state.metadata.groups.persist();

    if !state.state_log.is_attached() {
        // The metadata does not come from the state log yet, for example because another program
        // has written the JSON files. Such foreign files take precedence over the log. Wait until
        // this broker has rewritten the files with its own checksum. Otherwise they would still
        // look foreign after a crash, and would override the log again.
        let writer = Arc::clone(&state.metadata.config_writer);
        let _ = runtime::task::spawn_blocking(move || writer.flush()).await;
    }
}

/// Warns if the store has messages of topics that `topics.json` lacks.
fn warn_of_lost_topics(state: &BrokerState) {
    // Do not warn on a slave or a dledger member, because these brokers may lack topics only
    // temporarily. A slave may still have to copy the topics from its master. A dledger member
    // reads its topics from the log, and may not know yet that those records are committed.
    let settings = &state.node.settings;
    if settings.dledger.is_some() || settings.raw_config.broker_role == BrokerRole::Slave {
        return;
    }

    let lost = state.topics_without_settings();
    if let Some(first) = lost.first() {
        tracing::warn!(
            "config/topics.json lacks {} with messages here, for example {first}: consumers cannot read them. Stop the broker and put back a copy of the file, or create these topics again",
            protocol::wording::plural(lost.len(), "topic")
        );
    }
}

/// A running broker.
pub struct Broker {
    /// The state that all parts share.
    pub state: Arc<BrokerState>,
    context: Arc<BrokerContext>,
    ha: Arc<HaService>,
    health: Arc<HealthProbeState>,
    stop: CancellationToken,
    background: BackgroundServices,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    threads: Mutex<Vec<runtime::thread::JoinHandle>>,
}

impl Broker {
    /// Opens the store, binds the ports and starts all components. Returns once the broker serves
    /// requests. The broker registers with the name servers right afterwards.
    pub async fn start(settings: BrokerSettings) -> Result<Arc<Self>, BrokerStartError> {
        Self::start_with_clock(settings, Arc::new(SystemClock)).await
    }

    /// Like [`Self::start`], with another clock.
    pub async fn start_with_clock(
        settings: BrokerSettings,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Self>, BrokerStartError> {
        Self::start_on_disk(settings, clock, Arc::new(RealDisk)).await
    }

    /// Starts the broker like [`Self::start_with_clock`], but the store does its file operations
    /// through `disk`. Tests use this to inject failures.
    pub async fn start_on_disk(
        mut settings: BrokerSettings,
        clock: Arc<dyn Clock>,
        disk: Arc<dyn Disk>,
    ) -> Result<Arc<Self>, BrokerStartError> {
        runtime::descriptors::raise_limit();

        // Check the settings, the ACL accounts and the store before anything is changed on disk.
        settings.resolve_advertised().await?;
        let tls = settings.tls()?;
        let (acl, users_to_migrate) = load_accounts(&settings, &tls)?;
        let mut store_config = checked_store_config(&settings, &tls).await?;

        // Bind all ports first, because opening the store may take long.
        let listeners = ClientPortListeners::bind(&settings)?;
        let listen_address = listeners.main_address;
        let ha_listener = ha::HaListener::bind(&settings, listen_address.port())
            .map_err(|(address, source)| BrokerStartError::Bind { address, source })?;
        let health = serve_probes(&settings)?;
        let dledger_startup = prepare_dledger(&settings, &mut store_config)?;

        // Open the store, and build the broker around it.
        let store =
            repair_and_open_store(&settings, &tls, &listeners, &store_config, &clock, &disk)
                .await?;

        // From now on, reads of corrupted records wait for a repair. A broker that starts as master
        // reads its state records before the repair runs, and would wait forever, so its reads are
        // held only later.
        let repair_signal = RepairSignal::default();
        if ha::initial_role(&settings.raw_config).role != ReplicaRole::Master {
            repair_signal.hold_reads(&store);
        }

        let addresses = (listen_address, ha_listener.port());
        let (broker, registrar_inputs) =
            match Self::assemble(settings, (tls, acl), clock, &store, addresses, &health) {
                Ok(assembled) => assembled,
                Err(error) => {
                    // Close the store cleanly, so that the user can go back to the broker that used
                    // this directory before.
                    let _ = runtime::task::spawn_blocking(move || store.shutdown()).await;
                    return Err(error);
                }
            };

        let state = &broker.state;
        broker.health.attach(&broker.context);
        warn_of_lost_topics(state);
        persist_metadata(state).await;

        // Start the services, and accept clients only after that.
        broker
            .start_threads(registrar_inputs, ha_listener)
            .map_err(BrokerStartError::Thread)?;
        broker.spawn(role_change::follow(Arc::clone(state), broker.stop.clone()));
        if let Some(startup) = dledger_startup {
            broker
                .start_dledger(startup, listeners.main_listener())
                .await?;
        }

        // Each mode has now recorded a possible loss of messages in its own files.
        let store = Arc::clone(&state.store);
        if store.has_lost_synced_records() {
            let _ = runtime::task::spawn_blocking(move || store.acknowledge_lost_records()).await;
        }

        repair_signal.hold_reads(&state.store);
        broker.start_repair(LogRepair::new(state, repair_signal));
        broker.add_missing_users(users_to_migrate);
        broker.spawn(crate::placement::run(
            Arc::clone(state),
            broker.stop.clone(),
        ));

        broker.serve_clients(listeners);
        broker.spawn_periodic_tasks();
        state.node.enter(BrokerLifecyclePhase::Running);
        Ok(broker)
    }

    /// Builds a broker around its opened store, without starting its services. Also returns the
    /// inputs of the registration thread.
    fn assemble(
        settings: BrokerSettings,
        (tls, acl): (Arc<TlsContext>, Option<Arc<PlainAclManager>>),
        clock: Arc<dyn Clock>,
        store: &Arc<MessageStore>,
        (listen_address, ha_port): (SocketAddr, u16),
        health: &Arc<HealthProbeState>,
    ) -> Result<(Arc<Self>, RegistrarInputs), BrokerStartError> {
        // If the store has detected a power cut, record it before anything else can fail. If this
        // start failed first, the next start could no longer detect the power cut.
        ha::ReplicaStateFiles::new(&settings, store.disk())
            .record_power_loss(store)
            .map_err(BrokerStartError::ReplicaStateFiles)?;

        // The *state log* records the changes of the broker's metadata. If it is damaged, start
        // from the JSON files instead of failing.
        let on_damaged_state_log = OnDamagedStateLog::UseFiles;
        let (state, registrar_inputs) = build(
            settings,
            (tls, acl),
            clock,
            Arc::clone(store),
            (listen_address, ha_port),
            on_damaged_state_log,
        )?;
        let failover =
            ha::FailoverService::prepare(&state).map_err(BrokerStartError::ReplicaStateFiles)?;

        let broker = Arc::new(Self {
            context: BrokerContext::new(&state),
            ha: Arc::new(HaService::new(failover)),
            health: Arc::clone(health),
            stop: CancellationToken::new(),
            background: BackgroundServices::new(&state),
            tasks: Mutex::default(),
            threads: Mutex::default(),
            state,
        });
        Ok((broker, registrar_inputs))
    }

    /// Starts registration, the background services, replication and metadata synchronization.
    fn start_threads(
        &self,
        registration: RegistrarInputs,
        ha_listener: ha::HaListener,
    ) -> io::Result<()> {
        let state = &self.state;
        let registration_thread = registration::start(registration, state)?;
        self.threads.lock().push(registration_thread);

        start_background_services(state, &self.background, &self.ha)?;
        ha::start(state, &self.ha, ha_listener)?;

        let metadata_sync_thread = metadata_sync::start(state, self.stop.clone())?;
        self.threads.lock().push(metadata_sync_thread);
        Ok(())
    }

    /// Starts this broker's member of its dledger group.
    async fn start_dledger(
        &self,
        startup: DLedgerStartupState,
        main_listener: &TcpListener,
    ) -> Result<(), BrokerStartError> {
        let Some(config) = self.state.node.settings.dledger.clone() else {
            return Ok(());
        };

        let opener = RaftMemberOpener::new(&self.state, startup, config);
        let member = repair_until_opened(&self.state, main_listener, || opener.open()).await;
        let handle = member
            .and_then(|member| DLedgerHandle::start(opener, member))
            .map_err(BrokerStartError::Group)?;
        let _ = self.context.dledger.set(handle);

        let context = Arc::clone(&self.context);
        let stop = self.stop.clone();
        self.spawn(async move {
            if let Some(group) = context.dledger.get() {
                stop.run_until_cancelled(group.watch_registration(&context.state))
                    .await;
            }
        });
        Ok(())
    }

    /// Starts the task that repairs corrupted parts of the log, and the scrubber that looks for
    /// them.
    fn start_repair(&self, repair: LogRepair) {
        let context = Arc::clone(&self.context);
        let stop = self.stop.clone();
        self.spawn(async move {
            let repairing = repair.run(context.dledger.get());
            let scrubbing = scrub(&context.state);
            stop.run_until_cancelled(futures::future::join(repairing, scrubbing))
                .await;
        });
    }

    /// Accepts connections, and reloads certificates and accounts when their files change.
    fn serve_clients(self: &Arc<Self>, listeners: ClientPortListeners) {
        let state = &self.state;
        for port in listeners.remoting {
            self.serve(port);
        }
        self.spawn(Arc::clone(&state.node.tls).watch(self.stop.clone()));
        if let Some(acl) = &state.node.acl {
            self.spawn(watch_accounts(Arc::clone(acl), self.stop.clone()));
        }
        for (listener, external) in listeners.grpc {
            let context = Arc::clone(&self.context);
            let stop = self.stop.clone();
            self.spawn(gateway::serve(context, listener, external, stop));
        }
    }

    /// The result for `/readyz`. The broker is ready if it is registered with a name server and is
    /// writable. Otherwise the error gives the reason.
    pub fn ready(&self) -> Result<(), http::HealthProbeFailure> {
        http::HealthCheck::ready(&*self.health)
    }

    /// The result for `/livez`. The error says why the broker needs a restart.
    pub fn live(&self) -> Result<(), http::HealthProbeFailure> {
        http::HealthCheck::live(&*self.health)
    }

    /// The services that run while this broker is master.
    pub fn master_services(&self) -> &MasterOnlyServices {
        &self.background.master_only
    }

    /// The response of `/metrics`.
    pub fn metrics(&self) -> String {
        http::HealthCheck::metrics(&*self.health)
    }

    /// Creates the `users` that were migrated from `plain_acl.yml`, unless they exist already.
    ///
    /// Only a master can create users. If the users cannot be created now, a background task
    /// retries until they exist: either this broker creates them as master, or it receives them
    /// from its master.
    fn add_missing_users(&self, users: Vec<AclUser>) {
        let state = Arc::clone(&self.state);

        // Returns whether all users exist after the attempt.
        let try_add = move || {
            let user_manager = &state.metadata.users;
            let all_exist = users
                .iter()
                .all(|user| user_manager.find(&user.username).is_some());
            if all_exist {
                return true;
            }
            if state.node.role.current().role != ReplicaRole::Master {
                return false;
            }

            let result = user_manager.add_missing(users.clone());
            match &result {
                Ok(count) => tracing::info!(count, "made users of the accounts in plain_acl.yml"),
                Err(error) => {
                    tracing::warn!(%error, "cannot make users of the accounts in plain_acl.yml; will try again");
                }
            }
            result.is_ok()
        };

        if try_add() {
            return;
        }
        let stop = self.stop.clone();
        self.spawn(async move {
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(TICK) => if try_add() { return },
                }
            }
        });
    }

    /// Spawns the remoting server for one port.
    fn serve(&self, port: RemotingPort) {
        let listener = port.listener;
        let is_vip_channel = port.is_vip_channel;
        let raw_config = &self.state.node.settings.raw_config;
        let memory = &self.state.node.memory;
        let authorizer = Authorizer::of(&self.state);

        // If `readiness` is configured, a port also answers `GET /readyz`. VIP channel ports never
        // do.
        let readiness = if is_vip_channel {
            None
        } else {
            self.state.node.settings.readiness.clone()
        };
        let defaults = ServerConfig::default();
        let config = ServerConfig {
            max_connections: usize::try_from(raw_config.max_connections).unwrap_or(1),
            is_server_request: Some(processor::is_server_request),
            idle_timeout: Duration::from_secs(
                u64::try_from(raw_config.server_channel_max_idle_time_seconds).unwrap_or(120),
            ),
            outbox_backpressure_bytes: OUTBOX_LIMIT,
            // A connection is closed if its unsent responses exceed this limit. So keep the limit
            // well above the memory budget for responses.
            outbox_hard_limit_bytes: defaults
                .outbox_hard_limit_bytes
                .max(2 * memory.responses.limit()),
            memory: memory.clone(),
            event_loop: self.state.event_loop.clone(),
            requires_authentication: authorizer.is_some(),
            tls: Some(Arc::clone(&self.state.node.tls)),
            requires_tls: port.requires_tls,
            proxy_protocol: Some(self.state.node.settings.trusted_proxies.clone()),
            readiness,
            ..defaults
        };

        let service = Arc::new(RequestDispatcher {
            broker_context: Arc::clone(&self.context),
            authorizer,
            is_vip_channel,
        });
        let stop = self.stop.clone();
        self.spawn(async move {
            if let Err(error) = server::serve(listener, config, service, stop).await {
                tracing::error!(%error, fast = is_vip_channel, "stopped listening");
            }
        });
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().push(runtime::task::spawn(task));
    }

    fn spawn_periodic_tasks(&self) {
        self.spawn(maintain_polls(Arc::clone(&self.state), self.stop.clone()));
        self.spawn(run_housekeeping(Arc::clone(&self.state), self.stop.clone()));
        self.spawn(run_table_scans(Arc::clone(&self.state), self.stop.clone()));
    }

    /// Shuts the broker down in these steps:
    ///
    /// 1. Refuse sends, hand over the master's role, and unregister from the name servers.
    /// 2. *Drain*: keep serving while the clients move away.
    /// 3. Stop serving, and let the slaves copy the rest of the log.
    /// 4. Write everything to disk.
    ///
    /// Returns when all is done, or at once if a shutdown has already begun.
    pub async fn shutdown(self: &Arc<Self>) {
        let state = &self.state;
        if !state.node.enter(BrokerLifecyclePhase::Draining) {
            return;
        }
        let grace_deadline = Instant::now() + state.node.settings.shutdown_grace_period;

        // A truncation of the log that waits for a failing disk must not hold up the shutdown.
        state.store.stop_waiting_for_disk();

        // Hand over the master's role first, so that clients find a successor when this broker
        // unregisters.
        self.hand_over(grace_deadline).await;

        // If this broker is still master, no other broker could take over. Record that, so that
        // requests do not wait for a successor.
        state
            .clients
            .forwarding
            .set_has_no_successor(state.node.is_master());
        self.unregister(grace_deadline).await;

        // Drain. Meanwhile, the requests of the remaining clients are forwarded to the new master.
        let drain_period = state.node.settings.shutdown_drain;
        let drain_deadline = grace_deadline + drain_period;
        let _ = tokio::time::timeout(drain_period, state.node.wait_connections_closed()).await;
        forward::finish_forwarding(state, drain_deadline).await;

        // Some sends may still wait for a slave to copy their messages. Give the slaves time to do
        // so.
        ha::wait_until_slaves_have_log(state, drain_deadline).await;

        // Stop serving: time out the sends that still wait for a slave, and end all tasks.
        state.node.enter(BrokerLifecyclePhase::Stopped);
        state.pending_send_acks.time_out_waits_for_slaves();
        self.stop.cancel();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            let _ = task.await;
        }

        // Stop the services that append to the commit log, and append the final state records. The
        // commit log then no longer grows, so a slave can copy all of it.
        let broker = Arc::clone(self);
        let last_append = runtime::task::spawn_blocking(move || {
            broker.background.stop_appending();
            broker.state.state_log.tick();
        });
        let _ = last_append.await;
        let final_copy_deadline = drain_deadline.max(Instant::now() + MIN_FINAL_COPY_TIME);
        ha::wait_until_slaves_have_log(state, final_copy_deadline).await;

        let broker = Arc::clone(self);
        let _ = runtime::task::spawn_blocking(move || broker.close()).await;
    }

    /// Retires this broker from its replication group, so that another member can take over.
    async fn hand_over(&self, deadline: Instant) {
        if self.context.dledger.get().is_none() {
            self.ha.retire(&self.state, deadline).await;
            return;
        }

        let context = Arc::clone(&self.context);
        let transfer = runtime::task::spawn_blocking(move || {
            forward::prepare_transfer(&context.state);
            if let Some(group) = context.dledger.get() {
                group.retire(context.state.node.settings.election_timeout.duration());
            }
        });
        let _ = transfer.await;
        self.state.clients.forwarding.end_transfer();
    }

    /// Unregisters from the name servers. If the name servers have not responded by `deadline`,
    /// tells the registrar to stop waiting for them.
    async fn unregister(&self, deadline: Instant) {
        let registrar = &self.state.node.registrar;
        let mut unregistration = std::pin::pin!(registrar.stop());
        let has_timed_out = tokio::time::timeout_at(deadline, &mut unregistration)
            .await
            .is_err();
        if has_timed_out {
            registrar.state().shutdown_grace_period_ended.notify_one();
            unregistration.await;
        }
    }

    /// Stops the remaining services, writes the metadata files and closes the store. Blocks.
    fn close(&self) {
        let BrokerState {
            metadata, store, ..
        } = &*self.state;

        // `background.stop` stops the replication at the right point among the other services.
        let stop_replication = || self.ha.stop();
        self.background.stop(stop_replication);
        if let Some(metrics) = self.state.timer_metrics() {
            let config_dir = self.state.node.settings.store_root.join("config");
            metadata
                .config_writer
                .save(config_dir.join("timermetrics"), metrics);
        }
        if let Some(dledger_group) = self.context.dledger.get() {
            dledger_group.stop();
        }

        // Write the metadata files. With `exportLightQueues`, first export the light queues (LMQ)
        // and their consumer offsets, so that Apache's broker can read them.
        if self.state.node.config().export_light_queues {
            metadata.offsets.export_light_offsets();
            if let Err(error) = store.export_light_queues() {
                let error = store::error_chain(&error);
                tracing::error!(error, "the light queues could not be exported");
            }
        }
        metadata.offsets.persist(&metadata.config_writer);
        metadata.groups.persist();
        metadata.topics.persist();
        if !metadata.config_writer.flush() {
            tracing::error!("some config files could not be written");
        }
        metadata.config_writer.stop();

        store.shutdown();
        self.health.stop();
        for thread in std::mem::take(&mut *self.threads.lock()) {
            let _ = thread.join();
        }
    }
}

impl std::fmt::Debug for Broker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.state.fmt(f)
    }
}

/// Maintains the long polls until `stop` is cancelled: answers the pulls that time out, and does
/// the work that other threads have deferred. The work is done in small slices, so that other tasks
/// can run in between.
async fn maintain_polls(broker: Arc<BrokerState>, stop: CancellationToken) {
    let polls = &broker.suspended_polls;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = polls.wait_for_maintenance() => {}
        }

        broker.lite_subscriptions.mark_deferred_slice(polls);
        pull::resume(&broker, polls.maintain(Instant::now()));
        tokio::task::yield_now().await;
    }
}

/// Does the small periodic work once per [`TICK`], until `stop` is cancelled: answers overdue
/// sends and trims memory.
async fn run_housekeeping(broker: Arc<BrokerState>, stop: CancellationToken) {
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);

    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = tick.tick() => {}
        }
        let now = Instant::now();
        let config = broker.node.config();

        time_out_overdue_sends(&broker, now, config.sync_flush_timeout.into());
        release_long_held_responses(&broker, now);

        // After a burst of load, return the freed memory to the operating system.
        if broker.node.memory.has_calmed_down() {
            runtime::task::spawn_blocking(memory::allocator::trim);
        }
    }
}

/// Updates the statistics and expires clients, until `stop` is cancelled. This work grows with the
/// number of topics, groups and clients, so it runs on a thread that may block.
async fn run_table_scans(broker: Arc<BrokerState>, stop: CancellationToken) {
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let mut last_client_expiry = Instant::now();

    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        let is_expiry_due = last_client_expiry.elapsed() >= EXPIRE_CLIENTS_INTERVAL;
        if is_expiry_due {
            last_client_expiry = Instant::now();
        }

        let broker = Arc::clone(&broker);
        let scans = runtime::task::spawn_blocking(move || {
            let clock = &broker.node.clock;
            let today = local_day(clock.now_ms());
            broker.node.stats.tick(clock.monotonic(), today);
            if is_expiry_due {
                processor::client_manage::expire_clients(&broker);
            }
        });
        let _ = scans.await;
    }
}

/// Times out the sends that have waited for a flush for longer than `flush_timeout_ms`.
fn time_out_overdue_sends(broker: &BrokerState, now: Instant, flush_timeout_ms: i64) {
    let flush_timeout = Duration::from_millis(u64::try_from(flush_timeout_ms).unwrap_or(0));
    if let Some(cutoff) = now.checked_sub(flush_timeout) {
        broker
            .pending_send_acks
            .expire(cutoff, broker.durable_offset(SendAckLevel::Replicated));
    }
}

/// While the disk is slow, responses are held back to slow the producers down. This function sends
/// the responses that have been held for [`MAX_ACK_HOLD`].
fn release_long_held_responses(broker: &BrokerState, now: Instant) {
    if let Some(cutoff) = now.checked_sub(MAX_ACK_HOLD) {
        let confirm_offset = broker.store.watermarks().confirm;
        let replicated_offset = broker.replicas.replicated_position();
        broker
            .pending_send_acks
            .release_held(confirm_offset, replicated_offset, cutoff);
    }
}

/// Recovers the store of a stopped broker, and writes the JSON files in `config` from its state
/// log. Opens no port. Blocks, and needs the context of a runtime.
///
/// # Errors
///
/// Fails for the same reasons as a start, or if a state record is damaged or a file cannot be
/// written.
pub(crate) fn export_metadata(settings: BrokerSettings) -> Result<(), BrokerStartError> {
    let access = (settings.tls()?, None);
    let address = SocketAddr::new(settings.bind_address, settings.raw_config.listen_port);
    let clock = Arc::new(SystemClock);
    let store = MessageStore::open(store_config(&settings, &settings.raw_config), clock.clone())?;

    let export = || {
        ha::ReplicaStateFiles::new(&settings, store.disk())
            .record_power_loss(&store)
            .map_err(BrokerStartError::ReplicaStateFiles)?;
        let store = Arc::clone(&store);
        let on_damage = OnDamagedStateLog::Fail;
        let (state, _) = build(settings, access, clock, store, (address, 0), on_damage)?;

        state.metadata.topics.persist();
        state.metadata.groups.persist();
        crate::state_log::export(&state);
        let is_written = state.metadata.config_writer.flush();
        is_written.then_some(()).ok_or(BrokerStartError::Export)
    };

    // Close the store even if the export fails.
    let result = export();
    store.shutdown();
    result
}

/// Starts the background services. A broker that need not ask the other members of its group starts
/// with the master role already set. For such a broker, this function first does the preparations
/// that a new master needs.
pub(crate) fn start_background_services(
    state: &Arc<BrokerState>,
    services: &BackgroundServices,
    ha: &Arc<HaService>,
) -> io::Result<()> {
    let compaction = Arc::new(CompactionService::new(state));
    listen_to_store(state, &compaction, ha);
    if state.node.is_master() {
        let leadership = Leadership::of(state);
        leadership.lead(leadership.prepare(), 0);
    }
    services.start(&compaction)
}

/// Registers the broker's callbacks with the store. The callbacks react to loaded queues, new
/// messages and progress of the log, and decide which log files may be deleted.
///
/// The callbacks hold only weak references, because `state` owns the store.
fn listen_to_store(
    state: &Arc<BrokerState>,
    compaction: &Arc<CompactionService>,
    ha: &Arc<HaService>,
) {
    let store = &state.store;

    // After a loss of messages, a consumer offset may lie past the end of its queue. That end is
    // known only once the queue is loaded, so clamp the offsets then.
    let weak_state = Arc::downgrade(state);
    store.on_queue_loaded(Box::new(move |queue| {
        if let Some(state) = weak_state.upgrade() {
            let topic = queue.topic();
            let queue_id = queue.queue_id();
            let offsets = &state.metadata.offsets;
            offsets.clamp_deferred_offsets(topic, queue_id, queue.end_offset());
        }
    }));

    let weak_state = Arc::downgrade(state);
    store.on_arrival(Box::new(move |arrivals| {
        if let Some(state) = weak_state.upgrade() {
            on_messages_arrived(&state, arrivals);
        }
    }));

    // The guard returns whether a log file may be deleted. A file may be deleted once every service
    // can *release* it, that is, no longer needs the messages in it.
    let weak_state = Arc::downgrade(state);
    let compaction = Arc::downgrade(compaction);
    store.set_deletion_guard(Box::new(move |file_range| {
        let (Some(state), Some(compaction)) = (weak_state.upgrade(), compaction.upgrade()) else {
            return false;
        };
        let can_release = state.schedule.can_release(file_range.end)
            && state.timers.can_release(file_range.clone())
            && transaction_check::can_release(&state, &file_range)
            && compaction.can_release(&file_range)
            && state.state_log.can_release(&file_range);
        // If messages in the file are still needed, they must first be copied to the end of the
        // log. A slave cannot do that itself, so `request_release` asks the master and returns
        // false. The exception is a slave whose disk is too full to receive the master's copies:
        // the call then returns true, so that the slave deletes the file to make room.
        can_release || metadata_sync::request_release(&state, file_range)
    }));

    // A *watermark* is a position up to which the log has reached some stage, such as being
    // flushed. When a watermark advances, send the new data to the slaves and respond to the
    // waiting sends.
    let weak_state = Arc::downgrade(state);
    let ha = Arc::downgrade(ha);
    store.on_watermark(Box::new(move |watermarks| {
        if let (Some(state), Some(ha)) = (weak_state.upgrade(), ha.upgrade()) {
            ha.log_moved(&state.event_loop);
            watermark_moved(&state, &watermarks);
        }
    }));
}

/// Called when new messages can be read: wakes everything that waits for them.
fn on_messages_arrived(state: &Arc<BrokerState>, arrivals: &[DispatchedMessage]) {
    let metadata = &state.metadata;
    if state.node.role.role() == ReplicaRole::Slave {
        if arrivals.iter().any(|a| a.queue.topic() == STATE_TOPIC) {
            state.state_log.signal().wake();
        }
        state
            .metadata_sync
            .on_messages_arrived(&metadata.topics.table(), arrivals);
    }

    state.schedule.on_messages_arrived(arrivals);
    state.timers.on_messages_arrived(arrivals);
    state
        .lite_subscriptions
        .mark_arrivals_ready(arrivals, &state.suspended_polls);

    // Answer the woken pulls on this thread only if that is cheap, because this thread has to get
    // back to writing the log.
    match state.suspended_polls.take_matching(&state.store, arrivals) {
        Some(woken) if !woken.is_cheap() => pull::resume_on_blocking_pool(state, woken),
        Some(woken) if woken.count() > 0 => {
            pull::resume(state, woken.into_pulls().map(|pull| *pull));
        }
        _ => {}
    }
}

fn watermark_moved(state: &Arc<BrokerState>, marks: &CommitLogWatermarks) {
    // A store thread should get back to writing or flushing soon. So if many responses are waiting,
    // it lets another thread send them.
    let should_offload =
        !EventLoop::is_current() && state.pending_send_acks.waiting() > MAX_INLINE_ACKS;
    state.watermark_moved(marks, should_offload);
}

/// Selects how [`build`] reacts if a state record is missing or damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDamagedStateLog {
    /// Continue with the intact records and the JSON files, which may lack the latest changes.
    UseFiles,
    Fail,
}

/// Creates the broker's shared state. Also returns the inputs of the thread that registers the
/// broker with the name servers.
///
/// The metadata is first loaded from the files in the store's `config` directory, and then brought
/// up to date from the *state log*: the records in the commit log that describe changes of the
/// broker's state. `on_damage` says what to do if such a record is damaged.
pub(crate) fn build(
    settings: BrokerSettings,
    (tls, acl): (Arc<TlsContext>, Option<Arc<PlainAclManager>>),
    clock: Arc<dyn Clock>,
    store: Arc<MessageStore>,
    (listen_address, ha_port): (SocketAddr, u16),
    on_damage: OnDamagedStateLog,
) -> Result<(Arc<BrokerState>, RegistrarInputs), BrokerStartError> {
    let raw_config = settings.raw_config.clone();
    let config_writer = Arc::new(start_config_writer(&store)?);
    let stats = Arc::new(BrokerStatsManager::new(&raw_config.broker_cluster_name));
    let (registrar, registrar_inputs) = NamesrvRegistrar::new();
    let unlogged_changes = Arc::<UnloggedMetadataChanges>::default();

    // The state log is read through its own queue.
    system_queues::load_state_queue(&store)?;
    set_aside_corrupted_files(&settings, &store)?;

    let metadata = load_metadata(
        &settings,
        config_writer,
        &clock,
        &registrar,
        &unlogged_changes,
    )?;
    let state_log = Arc::new(StateLog::new(
        Arc::clone(&store),
        Arc::clone(&metadata.offsets),
        Arc::clone(&metadata.request_modes),
        Arc::clone(&clock),
        SocketAddr::new(settings.advertised_ip, listen_address.port()),
    ));

    // Delay levels and timer messages each get their own deliverer.
    let new_deliverer = || {
        let store = Arc::clone(&store);
        let topics = Arc::clone(&metadata.topics);
        DueMessageDeliverer::new(store, topics, Arc::clone(&stats), Arc::clone(&state_log))
    };
    let timer_precision_ms = raw_config
        .timer_wheel_enable
        .then_some(raw_config.timer_precision_ms.into());
    let schedule = ScheduleMessageService::load(
        settings.store_root.join("config").join("delayOffset.json"),
        DelayLevels::new(settings.delay_levels.clone()),
        Arc::clone(&store),
        Arc::clone(&clock),
        new_deliverer(),
        Arc::clone(&metadata.config_writer),
        raw_config.flush_delay_offset_interval.into(),
    )?
    .with_timers(timer_precision_ms);
    let timers = TimerMessageService::new(
        settings.store_root.clone(),
        timer_settings(&raw_config),
        Arc::clone(&store),
        Arc::clone(&clock),
        new_deliverer(),
    );

    ha::mark_possible_loss(&raw_config, &store);
    let node = BrokerNode::new(BrokerNodeInitParams {
        settings,
        clock,
        role: ha::initial_role(&raw_config),
        stats,
        registrar,
        tls,
        acl,
        listen_address,
        ha_port,
    });
    let config = node.config();
    let response_encoder =
        SendResponseEncoder::new(node.store_host(), &config.region_id, config.trace_on);
    let pending_send_acks = PendingSendAckTable::new(response_encoder, Arc::clone(&node.metrics))
        .with_elections(config.enable_controller_mode);
    let state = BrokerState::new(
        node,
        store,
        metadata,
        state_log,
        pending_send_acks,
        Arc::new(schedule),
        Arc::new(timers),
    );

    // The state log restores the next offset of each empty queue. The queues of the background
    // services need these offsets, so they are loaded afterwards.
    load_state_log(&state, unlogged_changes, on_damage)?;
    system_queues::load_service_queues(&state.store)?;
    Ok((Arc::new(state), registrar_inputs))
}

/// Renames each corrupted file in the store's `config` directory, so that its `.bak` or the state
/// log replaces it. Fails if neither can.
fn set_aside_corrupted_files(
    settings: &BrokerSettings,
    store: &MessageStore,
) -> Result<(), ConfigFileError> {
    let config_dir = settings.store_root.join("config");
    let offsets_path = config_dir.join(if settings.raw_config.enable_lmq {
        "lmqConsumerOffset.json"
    } else {
        "consumerOffset.json"
    });
    let does_log_take_precedence = || {
        Ok(store.max_offset(STATE_TOPIC, 0) > 0
            && !files_overrule_state_log(settings)?
            && !config_file::is_foreign(&offsets_path)?)
    };

    for (name, is_logged) in [
        ("topics.json", true),
        ("topicQueueMapping.json", true),
        ("subscriptionGroup.json", true),
        ("users.json", user_cipher(settings).is_some()),
        ("messageRequestMode.json", true),
        ("consumerOffset.json", true),
        ("lmqConsumerOffset.json", true),
        ("delayOffset.json", true),
    ] {
        let is_in_log = || Ok(is_logged && does_log_take_precedence()?);
        let path = config_dir.join(name);
        if config_file::set_aside_if_corrupted(&**store.disk(), &path, is_in_log)? {
            store.report_repaired_file(&path);
        }
    }
    Ok(())
}

/// Loads the topics, groups, users, request modes and offsets from the files in the store's
/// `config` directory.
fn load_metadata(
    settings: &BrokerSettings,
    config_writer: Arc<ConfigFileWriter>,
    clock: &Arc<dyn Clock>,
    registrar: &NamesrvRegistrar,
    unlogged_changes: &Arc<UnloggedMetadataChanges>,
) -> Result<BrokerMetadata, BrokerStartError> {
    let raw_config = &settings.raw_config;
    let config_dir = settings.store_root.join("config");

    let topics = TopicConfigManager::load(
        config_dir.join("topics.json"),
        raw_config,
        Arc::clone(&config_writer),
        Arc::clone(clock),
        registrar.clone(),
        Arc::clone(unlogged_changes),
    )?;
    let groups = SubscriptionGroupManager::load(
        config_dir.join("subscriptionGroup.json"),
        Arc::clone(&config_writer),
        Arc::clone(clock),
        Arc::clone(unlogged_changes),
    )?
    .with_light_queues(raw_config.enable_lmq);

    // Users enter the state log only if there is a cipher to encrypt their records.
    let are_users_logged = user_cipher(settings).is_some();
    let users = AclUserManager::load(
        config_dir.join("users.json"),
        settings.authentication.clone(),
        are_users_logged,
        Arc::clone(&config_writer),
        Arc::clone(clock),
        Arc::clone(unlogged_changes),
    )?;
    let request_modes = MessageRequestModeManager::load(
        config_dir.join("messageRequestMode.json"),
        Arc::clone(&config_writer),
    )?;
    let mut offsets = ConsumerOffsetManager::load_newer_file(
        &config_dir,
        raw_config.enable_lmq,
        Arc::clone(clock),
    )?;

    // With a memory limit, the offsets of a topic with many queues count as several entries of the
    // offset table, one for each block of queues. So the offset table needs to know each topic's
    // number of queues.
    let shared_topics = Arc::new(topics);
    if settings.memory_limit_bytes.is_some() {
        offsets.count_queue_blocks_of(Arc::clone(&shared_topics));
    }

    Ok(BrokerMetadata {
        topics: shared_topics,
        groups: Arc::new(groups),
        offsets: Arc::new(offsets),
        request_modes: Arc::new(request_modes),
        users: Arc::new(users),
        shares: Arc::new(MetadataShares::new(settings.memory_limit_bytes)),
        config_writer,
    })
}

fn timer_settings(config: &BrokerConfig) -> TimerSettings {
    TimerSettings {
        enabled: config.timer_wheel_enable,
        precision_ms: config.timer_precision_ms.into(),
        roll_window_slots: config.timer_roll_window_slot.into(),
        timer_log_file_bytes: config.mapped_file_size_timer_log.unsigned_abs().into(),
        rocksdb_enabled: config.timer_rocksdb_enable,
    }
}

fn user_cipher(settings: &BrokerSettings) -> Option<AclUserRecordCipher> {
    AclUserRecordCipher::new(settings.inner_client_credentials.as_deref()?)
}

/// Starts the writer of the JSON files. In a simulation, where the store has no threads, the writer
/// has none either.
fn start_config_writer(store: &MessageStore) -> Result<ConfigFileWriter, BrokerStartError> {
    let disk = Arc::clone(store.disk());
    if store.config().spawns_background_threads {
        ConfigFileWriter::start_on(disk).map_err(BrokerStartError::Thread)
    } else {
        Ok(ConfigFileWriter::without_thread_on(disk))
    }
}

/// Brings `state` up to date from the *state log*: the records in the commit log that describe
/// changes of offsets, topics, groups, users and other state.
///
/// The metadata tables (topics, groups and users) were already loaded from their files. Normally
/// the state log replaces these tables. But the loaded tables are kept in two cases:
///
/// - The log has no metadata.
/// - The files *overrule* the log, because another program, such as Apache's broker, has written
///   the topics file or the groups file.
///
/// The tables put their later changes into `unlogged_changes`, and the log takes the changes from
/// there. `on_damage` says what to do if a record is damaged.
fn load_state_log(
    state: &BrokerState,
    unlogged_changes: Arc<UnloggedMetadataChanges>,
    on_damage: OnDamagedStateLog,
) -> Result<(), BrokerStartError> {
    // Some records say how far the delayed messages have been delivered. Make the log pass these
    // records on to the services that deliver such messages.
    forward_delay_progress(state);

    let log = &state.state_log;
    let tables = &state.metadata;
    let settings = &state.node.settings;

    if files_overrule_state_log(settings)? {
        // The metadata tables from the files are newer than the log. But the log may have newer
        // values for the other state, such as the offsets, so apply its records now. The records
        // cannot change the tables yet, because the log gets access to the tables only in
        // `include_metadata` below.
        apply_state_records(state, on_damage)?;

        // *Detach* the state from the log: the state is then no longer derived from the existing
        // records. So the second `apply_state_records` below will not replace the tables.
        log.detach();
    }

    // From here on, the log's records also apply to the metadata tables.
    let alternate_credentials = settings
        .authentication
        .alternate_inner_credentials
        .as_deref();
    log.include_metadata(StateLogMetadataManagers {
        topics: Arc::clone(&tables.topics),
        groups: Arc::clone(&tables.groups),
        users: Arc::clone(&tables.users),
        changes_pending_state_log: unlogged_changes,
        user_cipher: user_cipher(settings),
        alternate_user_cipher: alternate_credentials.and_then(AclUserRecordCipher::new),
    });
    apply_state_records(state, on_damage)?;

    if !log.is_attached() {
        // While the state is *detached*, it cannot be rebuilt from the state log, so save the
        // offsets to their file now. That file also records the current end of the log. A later
        // start uses this position to tell which state records are newer than the file.
        state
            .metadata
            .offsets
            .persist(&state.metadata.config_writer);
    }
    Ok(())
}

/// The state log also records how far delayed messages have been delivered. This function makes the
/// log pass that progress on to the two delivery services.
fn forward_delay_progress(state: &BrokerState) {
    let schedule = Arc::downgrade(&state.schedule);
    let timers = Arc::downgrade(&state.timers);
    let file_progress = state.schedule.delivery_progress();
    state.state_log.on_progress(
        file_progress,
        Box::new(move |progress| {
            if let Some(schedule) = schedule.upgrade() {
                schedule.apply_logged(&progress.offset_by_level);
            }
            if let (Some(timers), Some(progress)) = (timers.upgrade(), progress.timers) {
                timers.apply_peer_progress(PeerBrokerTimerProgress::logged(progress));
            }
        }),
    );
}

/// Whether the JSON files with the topics and the consumer groups take precedence over the state
/// log. This is the case if another program, such as Apache's broker, has written one of these
/// files.
fn files_overrule_state_log(settings: &BrokerSettings) -> Result<bool, ConfigFileError> {
    // On a dledger member, the files never take precedence. Apache's broker cannot have run on our
    // Raft log. Also, a file of one member must not overrule the log that all members share.
    if settings.dledger.is_some() {
        return Ok(false);
    }
    let is_foreign = |name| config_file::is_foreign(&settings.store_root.join("config").join(name));
    Ok(is_foreign("topics.json")? || is_foreign("subscriptionGroup.json")?)
}

/// Applies the new records of the state log. If `on_damage` is `UseFiles`, a damaged record is
/// reported with a log message instead of an error.
fn apply_state_records(
    state: &BrokerState,
    on_damage: OnDamagedStateLog,
) -> Result<(), StateLogRecordError> {
    match state.state_log.catch_up() {
        // The state log tries again until the record is repaired or given up. The broker does not
        // become master before that.
        Err(StateLogRecordError::Unreadable) if state.store.has_awaited_repair_since(0) => Ok(()),
        Err(error @ StateLogRecordError::Damaged) if on_damage == OnDamagedStateLog::UseFiles => {
            tracing::error!(%error, "topics, groups and offsets are read from their files");
            Ok(())
        }
        Ok(())
            if on_damage == OnDamagedStateLog::Fail
                && state.state_log.has_skipped_lost_records() =>
        {
            Err(StateLogRecordError::Damaged)
        }
        result => result,
    }
}

/// The bound ports for clients.
struct ClientPortListeners {
    remoting: Vec<RemotingPort>,
    /// The local address of `listenPort`.
    main_address: SocketAddr,
    /// The gRPC listeners. Each is paired with its entry in `externalListeners`, or with `None` if
    /// it is the listener for `grpcServerPort`.
    grpc: Vec<(TcpListener, Option<ExternalListener>)>,
}

struct RemotingPort {
    listener: TcpListener,
    is_vip_channel: bool,
    /// Whether the port requires TLS. If `None`, `tls.server.mode` decides.
    requires_tls: Option<bool>,
}

impl ClientPortListeners {
    /// Binds the broker's own remoting and gRPC ports, and the ports of each external listener.
    /// `listenPort` is always bound; any other port is disabled if it is 0.
    fn bind(settings: &BrokerSettings) -> Result<Self, BrokerStartError> {
        let raw_config = &settings.raw_config;
        let address_of = |port| SocketAddr::new(settings.bind_address, port);

        let mut remoting = Vec::new();
        // On the broker's own port, `tls.server.mode` decides whether TLS is required.
        let requires_tls = None;
        let main_address = bind_remoting(
            address_of(raw_config.listen_port),
            requires_tls,
            &mut remoting,
        )?;
        let mut grpc = Vec::new();
        if raw_config.grpc_server_port != 0 {
            let (listener, _) = bind(address_of(raw_config.grpc_server_port))?;
            let external_listener = None;
            grpc.push((listener, external_listener));
        }

        for external in &raw_config.external_listeners.0 {
            if external.port != 0 {
                bind_remoting(
                    address_of(external.port),
                    external.requires_tls,
                    &mut remoting,
                )?;
            }
            if external.grpc_port == 0 {
                continue;
            }
            if raw_config.grpc_server_port == 0 {
                return Err(BrokerStartError::Config(config::broker::ConfigError::Refused {
                    key: "externalListeners",
                    value: external.to_string(),
                    reason: "grpcPort needs grpcServerPort, by which brokers find each other's external addresses".to_owned(),
                }));
            }
            let (listener, _) = bind(address_of(external.grpc_port))?;
            grpc.push((listener, Some(external.clone())));
        }

        Ok(Self {
            remoting,
            main_address,
            grpc,
        })
    }

    /// The listener of `listenPort`, which is bound first.
    fn main_listener(&self) -> &TcpListener {
        &self.remoting[0].listener
    }
}

/// Binds a remoting port and its VIP channel port, and adds both to `ports`. If the port is 0, the
/// system chooses one, and no VIP channel is bound. Returns the local address of the main port.
fn bind_remoting(
    address: SocketAddr,
    requires_tls: Option<bool>,
    ports: &mut Vec<RemotingPort>,
) -> Result<SocketAddr, BrokerStartError> {
    let (listener, local_address) = bind(address)?;
    ports.push(RemotingPort {
        listener,
        is_vip_channel: false,
        requires_tls,
    });

    if address.port() != 0 {
        let vip_address = SocketAddr::new(address.ip(), address.port() - VIP_CHANNEL_PORT_OFFSET);
        let (vip_listener, _) = bind(vip_address)?;
        ports.push(RemotingPort {
            listener: vip_listener,
            is_vip_channel: true,
            requires_tls,
        });
    }
    Ok(local_address)
}

/// Reads the accounts in `plain_acl.yml`, the access control file of RocketMQ 4.9. Returns:
/// - the manager of the accounts, if the broker checks requests against them;
/// - the users to create from the accounts, if the accounts are being migrated to the access
///   control of RocketMQ 5.3.
///
/// Warns of settings that protect less than they seem to. Fails if the file has accounts, but the
/// settings let every user do everything.
fn load_accounts(
    settings: &BrokerSettings,
    tls: &TlsContext,
) -> Result<(Option<Arc<PlainAclManager>>, Vec<AclUser>), BrokerStartError> {
    let raw_config = &settings.raw_config;
    if (raw_config.acl_enable || raw_config.authentication_enabled) && !tls.is_mutual() {
        tracing::warn!(
            "access control is on, but servers do not verify each other, so it protects little: set tls.enable, tls.client.authServer and tls.server.authPeers (docs/security.md)"
        );
    }

    // The authentication of RocketMQ 5.3 takes precedence over `aclEnable`. So if both are enabled,
    // `plain_acl.yml` is ignored, unless its accounts are being migrated. If the file is ignored
    // and the authorization of 5.3 is off, nothing checks permissions.
    let is_plain_acl_ignored = raw_config.acl_enable
        && raw_config.authentication_enabled
        && !raw_config.migrate_auth_from_v1_enabled;
    if is_plain_acl_ignored {
        let are_permissions_unchecked = !raw_config.authorization_enabled
            && !plain::raw_accounts(&settings.acl_dir())?.is_empty();
        if are_permissions_unchecked {
            return Err(BrokerStartError::Config(config::broker::ConfigError::Refused {
                key: "aclEnable",
                value: "true".to_owned(),
                reason: "with authenticationEnabled=true, nothing replaces the permissions of plain_acl.yml, so every user could do everything. Set authorizationEnabled=true, or aclEnable=false".to_owned(),
            }));
        }
        tracing::warn!(
            "aclEnable has no effect beside authenticationEnabled=true: the accounts of plain_acl.yml cannot sign in, and permissions are checked only with authorizationEnabled=true. Set migrateAuthFromV1Enabled=true to make users of the accounts"
        );
    }

    let acl = if raw_config.uses_plain_acl() {
        Some(Arc::new(PlainAclManager::open(&settings.acl_dir())?))
    } else {
        None
    };
    let users_to_migrate = if settings.raw_config.migrate_auth_from_v1_enabled {
        migrated_users(&settings.acl_dir())?
    } else {
        Vec::new()
    };
    Ok((acl, users_to_migrate))
}

/// Starts the HTTP server for health probes and metrics, unless `httpPort` is 0.
fn serve_probes(settings: &BrokerSettings) -> Result<Arc<HealthProbeState>, BrokerStartError> {
    let status = Arc::new(HealthProbeState::default());
    let http = match settings.raw_config.http_port {
        0 => None,
        port => {
            let address = SocketAddr::new(settings.bind_address, port);
            let health = Arc::clone(&status) as _;
            if settings.is_default_http_port {
                http::serve_on_default_port(address, health)
            } else {
                let served = http::serve(address, health);
                Some(served.map_err(|source| BrokerStartError::Bind { address, source })?)
            }
        }
    };
    status.keep(http);
    Ok(status)
}

fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), BrokerStartError> {
    remoting::listen::bind(address)
        .and_then(|(listener, address)| Ok((listener.register()?, address)))
        .map_err(|source| BrokerStartError::Bind { address, source })
}

/// Number of the day in local time, for "yesterday" and "today" in the statistics.
fn local_day(now_ms: i64) -> i64 {
    let now = jiff::Timestamp::from_millisecond(now_ms).unwrap_or_default();
    let zone = jiff::tz::TimeZone::system();
    (now_ms / 1000 + i64::from(zone.to_offset(now).seconds())).div_euclid(86_400)
}

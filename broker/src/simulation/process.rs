//! A running broker whose background work is done one step at a time.
//!
//! Requests that may block run on the runtime's blocking threads, as in production. The simulation
//! waits for them, so only one thread works at any time.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::node::BrokerLifecyclePhase;
use broker_core::node::store_config::store_config;
use broker_core::service::NextStep;
use config::broker::{BrokerRole, FlushDiskType};
use config::key::RedactedString;
use futures::FutureExt as _;
use harness::Volume;
use protocol::RemotingCommand;
use remoting::TlsContext;
use store::{Clock, MessageStore, StoreBackgroundTaskKind, StoreConfig};
use tokio::runtime::Runtime;

use super::connection::{ResponseFuture, SimulatedConnection};
use super::link::SharedLink;
use super::machine::SimulatedTime;
use crate::background::BackgroundServices;
use crate::context::BrokerContext;
use crate::processor::RequestDispatcher;
use crate::retention::lite_expiry::LiteTopicExpiryScanner;
use crate::{BrokerConfig, BrokerSettings, broker, state_log};

pub(super) const BROKER_NAME: &str = "broker-a";
pub(super) const SEGMENT_BYTES: u64 = 8 << 10;
pub(super) const DELAY_LEVELS_MS: [i64; 3] = [1_000, 3_000, 8_000];
/// The broker group's credentials. The broker uses them to encrypt user entries before it writes
/// those entries to the state log.
const CREDENTIALS: &str = r#"{"accessKey":"broker","secretKey":"secret-of-the-group"}"#;

/// The timeout of lite subscriptions. It is so long that subscriptions expire only when a simulated
/// operation expires them on purpose.
pub(super) const SUBSCRIPTION_TIMEOUT_MS: i64 = 24 * 3_600_000;

/// How a group is configured.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mode {
    pub(super) has_slave: bool,
    pub(super) master_role: BrokerRole,
    pub(super) flush: FlushDiskType,
    /// Whether a master that has lost records immediately writes and flushes a new record, before
    /// the next fault occurs. A busy master would do so.
    pub(super) writes_at_once: bool,
    pub(super) transaction_check_max: i32,
}

impl Mode {
    pub(super) fn is_sync_pair(self) -> bool {
        self.master_role == BrokerRole::SyncMaster
    }
}

/// The environment that all brokers share during one simulation run (a "history").
#[derive(Clone)]
pub(super) struct Environment {
    pub(super) mode: Mode,
    pub(super) runtime: Rc<Runtime>,
    pub(super) time: Arc<SimulatedTime>,
    pub(super) link: SharedLink,
}

impl Environment {
    /// Runs the future to completion, and then runs all tasks that the future has spawned.
    pub(super) fn complete<T>(&self, future: impl Future<Output = T>) -> T {
        let result = self.runtime.block_on(future);
        self.finish_tasks();
        result
    }

    pub(super) fn finish_tasks(&self) {
        while self.runtime.metrics().num_alive_tasks() > 0 {
            self.runtime.block_on(tokio::task::yield_now());
            std::thread::yield_now();
        }
    }

    /// The response, if it has arrived.
    pub(super) fn poll(&self, response: &mut ResponseFuture) -> Option<RemotingCommand> {
        let _inside = self.runtime.enter();
        response.now_or_never().map(Result::unwrap)
    }
}

/// The clock of one simulated broker. The simulation has no background threads. So when the broker
/// waits on this clock, the clock itself flushes and replicates the log.
struct SimulatedClock {
    time: Arc<SimulatedTime>,
    store: OnceLock<Weak<MessageStore>>,
    link: SharedLink,
}

impl Clock for SimulatedClock {
    fn now_ms(&self) -> i64 {
        self.time.now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.time.monotonic()
    }

    fn local_hour(&self) -> u8 {
        0
    }

    /// Flushes and then replicates the log, stopping as soon as `is_done` returns true. If
    /// `is_done` is still false after both steps, the wait has timed out.
    fn wait(&self, is_done: &dyn Fn() -> bool, _block: &mut dyn FnMut()) {
        if !is_done()
            && let Some(store) = self.store.get().and_then(Weak::upgrade)
        {
            store.step(StoreBackgroundTaskKind::RequestedFlush);
        }
        if !is_done() {
            self.link.transfer(u64::MAX);
        }
    }
}

/// One step of the work that a broker's background threads do in production.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackgroundStep {
    Store(StoreBackgroundTaskKind),
    StateLog,
    /// Asks for Apache's JSON files to be written.
    Export,
    WriteConfigFiles,
    /// Starts or stops the services of a master.
    Supervisor,
    Timers,
    Compaction,
    DelayLevels,
    Transactions,
    Leases,
    LiteExpiry,
}

pub(super) struct SimulatedBroker {
    pub(super) state: Arc<BrokerState>,
    /// The end of the log right after recovery, before the broker could append anything as master.
    pub(super) recovered_end: u64,
    pub(super) connection: SimulatedConnection,
    pub(super) services: BackgroundServices,
    lite_expiry: LiteTopicExpiryScanner,
    /// Keeps the service alive, because the store has only a weak reference to it.
    _ha: Arc<crate::replication::ha::HaService>,
}

fn settings(mode: Mode, volume: &Volume, role: BrokerRole) -> BrokerSettings {
    let levels = DELAY_LEVELS_MS.map(|ms| format!("{}s", ms / 1000));
    let config = BrokerConfig {
        broker_name: BROKER_NAME.to_owned(),
        broker_ip1: "127.0.0.1".to_owned(),
        broker_role: role,
        broker_id: i64::from(role == BrokerRole::Slave),
        flush_disk_type: mode.flush,
        // A starting master looks for its slaves only if it has a name server address.
        namesrv_addr: if mode.has_slave { "127.0.0.1:9876" } else { "" }.to_owned(),
        store_path_root_dir: volume.root.to_string_lossy().into_owned(),
        auto_create_topic_enable: false,
        auto_create_subscription_group: false,
        message_delay_level: levels.join(" "),
        inner_client_authentication_credentials: RedactedString(CREDENTIALS.to_owned()),
        recall_message_enable: true,
        enable_lmq: true,
        enable_multi_dispatch: true,
        lite_subscription_check_timeout_mills: SUBSCRIPTION_TIMEOUT_MS,
        min_lite_ttl: 0,
        lite_ttl_check_interval: 1,
        transaction_time_out: 2_000,
        transaction_check_interval: 3_000,
        transaction_check_max: mode.transaction_check_max,
        ..BrokerConfig::default()
    };
    BrokerSettings::new(config).unwrap()
}

fn open_state(environment: &Environment, volume: &Volume, role: BrokerRole) -> Arc<BrokerState> {
    let settings = settings(environment.mode, volume, role);
    let config = StoreConfig {
        spawns_background_threads: false,
        segment_size: SEGMENT_BYTES,
        consume_queue_file_size: 400,
        tail_cache_bytes: 1 << 20,
        max_message_size: 4 << 10,
        message_index_enable: false,
        delete_commit_log_files_interval: Duration::ZERO,
        ..store_config(&settings, &settings.raw_config)
    };

    let clock = Arc::new(SimulatedClock {
        time: Arc::clone(&environment.time),
        store: OnceLock::new(),
        link: environment.link.clone(),
    });
    let store = MessageStore::open_with_disk(config, clock.clone(), volume.disk.clone()).unwrap();
    clock.store.set(Arc::downgrade(&store)).unwrap();

    // In production, the store's threads run while the rest of the broker starts.
    let min = store.min_phy_offset();
    store.delete_expired_now();
    store.step(StoreBackgroundTaskKind::Clean);
    assert_eq!(
        store.min_phy_offset(),
        min,
        "retention has not asked the broker"
    );

    // Share one certificate among all brokers, because generating a certificate takes longer than
    // the rest of a broker's startup.
    static TLS: OnceLock<Arc<TlsContext>> = OnceLock::new();
    let access = (
        Arc::clone(TLS.get_or_init(|| settings.tls().unwrap())),
        None,
    );
    let port = if role == BrokerRole::Slave {
        10921
    } else {
        10911
    };
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let _inside = environment.runtime.enter();
    let addresses = (address, port + 1);
    let on_damage = broker::OnDamagedStateLog::UseFiles;
    let built = broker::build(settings, access, clock, store, addresses, on_damage);
    let (state, registration) = built.unwrap();

    // In the simulation, the name servers learn of every change at once.
    registration
        .state
        .registered_topic_change_count
        .store(u64::MAX, Ordering::Relaxed);
    state
}

impl SimulatedBroker {
    /// Starts a broker and recovers its store. A master delivers no messages until
    /// [`BackgroundStep::Supervisor`] has run.
    pub(super) fn start(environment: &Environment, volume: &Volume, role: BrokerRole) -> Self {
        let state = open_state(environment, volume, role);
        let recovered_end = state.store.appended_offset();
        let services = BackgroundServices::new(&state);
        let ha = Arc::default();
        broker::start_background_services(&state, &services, &ha).unwrap();
        state.node.enter(BrokerLifecyclePhase::Running);
        let connection = SimulatedConnection::open(RequestDispatcher {
            broker_context: BrokerContext::new(&state),
            authorizer: None,
            is_vip_channel: false,
        });

        Self {
            recovered_end,
            connection,
            services,
            lite_expiry: LiteTopicExpiryScanner::default(),
            _ha: ha,
            state,
        }
    }

    /// Runs one background step. Returns whether the thread that the step simulates has more work
    /// to do right away.
    pub(super) fn step(&mut self, step: BackgroundStep) -> bool {
        let state = &self.state;
        let services = &self.services;
        let mut next = None;
        match step {
            BackgroundStep::Store(step) => state.store.step(step),
            BackgroundStep::WriteConfigFiles => assert!(state.metadata.config_writer.flush()),
            // In production, the state log service does the work of the next three steps.
            // The simulation runs them separately, so that the model can track each of them.
            BackgroundStep::StateLog => state_log::tick(state),
            BackgroundStep::LiteExpiry => self.lite_expiry.step(state),
            BackgroundStep::Export => state_log::export(state),
            BackgroundStep::Supervisor => next = services.master_service_supervisor.step(),
            BackgroundStep::Compaction => next = services.compaction.step(),
            BackgroundStep::Timers => next = services.timer_message_delivery.step(),
            BackgroundStep::DelayLevels => next = services.master_only.delay_level_delivery.step(),
            BackgroundStep::Transactions => next = services.master_only.transaction_check.step(),
            BackgroundStep::Leases => next = services.master_only.pop_revive.step(),
        }

        assert!(
            !matches!(next, Some(NextStep::Retry(_))),
            "{step:?} has failed"
        );
        next == Some(NextStep::Again)
    }

    /// Saves everything, as before an orderly stop.
    pub(super) fn close(&mut self) {
        self.services.stop(|| {});
        self.state.metadata.config_writer.stop();
        self.state.store.shutdown();
    }

    /// Simulates killing the broker's process, so that nothing more is written.
    pub(super) fn kill(self) {
        let store = Arc::downgrade(&self.state.store);
        drop(self);
        assert_eq!(store.strong_count(), 0, "the store is still in use");
    }
}

//! Replication of the log between a master and its slaves.
//!
//! * [`protocol`]: Apache's HA stream, without I/O.
//! * `master`: sends the log to slaves. [`broker_core::replication::replicas`] tracks how much of
//!   the log each slave has, and decides which part counts as replicated.
//! * `slave`: copies the log of a master. [`broker_core::replication::ha_client`] holds the slave's
//!   state, which other parts of the broker may read.
//! * `peer`: the requests that our own brokers exchange before a replication stream begins.
//! * `divergence`: finds the position at which two logs begin to differ.
//! * `metrics`: the metrics of masters and slaves in `/metrics`.
//! * `catch_up`: a starting master recovers lost data from its slaves before it serves clients.
//! * `missing_log`: a broker whose log is missing starts only if it can copy the log from another
//!   member.
//! * `shutdown`: a master waits for its slaves before it stops.
//! * `failover`, `elected`, `member_status`: controller mode, in which the roles change.
//!
//! Replication runs on a dedicated thread with its own runtime, so that slow disks and busy
//! connections never delay it. There is one exception: once a slave has caught up, the event loop
//! that writes new data also sends that data to the slave. This avoids the cost of waking the
//! replication thread.

mod catch_up;
mod divergence;
mod elected;
mod error;
mod failover;
mod master;
mod member_status;
pub mod metadata_sync;
mod metrics;
mod missing_log;
pub(crate) mod peer;
pub mod protocol;
mod shutdown;
#[cfg(test)]
pub(crate) mod simulation;
mod slave;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::protocol::body::{HAClientRuntimeInfo, HAConnectionRuntimeInfo, HARuntimeInfo};
use broker_core::BrokerState;
use broker_core::node::role::{ReplicaRole, RoleState};
use broker_core::node::settings::BrokerSettings;
use broker_core::replication::ha_client::SlaveNotReadyReason;
use broker_core::replication::replicas;
use broker_core::replication::replicas::InSyncReplicaPolicy;
use config::broker::BrokerConfig;
use remoting::{HostResolver, RemotingClient};
use runtime::event_loop::EventLoop;
use runtime::sync::Mutex;
use store::MessageStore;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub(crate) use self::catch_up::registered_members;
pub(crate) use self::failover::{FailoverService, ReplicaStateFiles};
pub(crate) use self::member_status::{epoch_cache, member_status};
pub(crate) use self::metrics::write_metrics;
pub(crate) use self::missing_log::{
    has_log_source, members_before_start, require_log_copy, startup_client,
};
pub use self::protocol::MAX_CHUNK;
pub(crate) use self::shutdown::wait_until_slaves_have_log;

/// Interval of all periodic work: sending heartbeats, detecting silent connections, and expiring
/// send requests that have waited too long.
const TICK: Duration = Duration::from_millis(100);

/// State that the replication tasks share with the broker that started them.
#[derive(Default)]
pub struct HaService {
    /// On a slave, wakes the tasks that wait for the local log to advance.
    growth_notifier: CommitLogGrowthNotifier,
    /// Wakes the tasks of `slave_connections` when there is new log data for them to send.
    send_notifier: CommitLogGrowthNotifier,
    slave_connections: Mutex<Vec<Weak<Mutex<master::HaConnection>>>>,
    /// Limits how much the master reads from disk for slaves that are far behind.
    disk_read_limiter: Mutex<master::HaDiskReadLimiter>,
    /// Growth of the log in the last second, in bytes.
    log_growth_bytes_per_second: AtomicU64,
    /// The failover service. It is `Some` only in controller mode.
    failover: Option<FailoverService>,
    stop: CancellationToken,
    thread: Mutex<Option<runtime::thread::JoinHandle>>,
}

/// Wakes the replication tasks that are waiting for the log to grow.
#[derive(Default)]
struct CommitLogGrowthNotifier {
    waiting_task_count: AtomicUsize,
    grown: Notify,
}

/// A guard that decrements the count of waiting tasks when the guard is dropped.
struct GrowthWaiterGuard<'a>(&'a AtomicUsize);

impl Drop for GrowthWaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl CommitLogGrowthNotifier {
    fn is_awaited(&self) -> bool {
        // Pairs with the fence in `wait_for_growth`: either the waiting task sees the new
        // watermark, or this thread sees the waiting task.
        fence(Ordering::SeqCst);
        self.waiting_task_count.load(Ordering::Relaxed) > 0
    }

    fn raise(&self) {
        if self.is_awaited() {
            self.grown.notify_waiters();
        }
    }

    /// Waits until the log grows, but returns immediately if `ready` returns true. The task
    /// registers as a waiter before it calls `ready`, so it cannot miss growth that happens in
    /// between.
    async fn wait_for_growth(&self, ready: impl Fn() -> bool) {
        let mut moved = pin!(self.grown.notified());
        moved.as_mut().enable();
        self.waiting_task_count.fetch_add(1, Ordering::Relaxed);
        let _parked = GrowthWaiterGuard(&self.waiting_task_count);
        fence(Ordering::SeqCst);
        if !ready() {
            moved.await;
        }
    }
}

impl HaService {
    pub(crate) fn new(failover: Option<FailoverService>) -> Self {
        Self {
            failover,
            ..Self::default()
        }
    }

    /// Wakes the tasks that wait for the log to grow. Called when a watermark of the store has
    /// moved.
    ///
    /// If the caller runs on an event loop, that event loop sends the new data to the slaves. This
    /// saves waking the replication thread.
    pub(crate) fn log_moved(self: Arc<Self>, event_loop: &EventLoop) {
        self.growth_notifier.raise();
        if !EventLoop::is_current() {
            self.send_notifier.raise();
        } else if self.send_notifier.is_awaited() {
            // Send from a new task, because the caller holds locks of the store.
            event_loop.spawn(async move { master::send_new_data(&self) });
        }
    }

    /// Stops the replication thread, and blocks until it has ended. After that, no more data from a
    /// master reaches the store.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
        if let Some(failover) = &self.failover {
            failover.distrust_if_slave();
        }
    }
}

/// Why this broker is not ready, as far as replication is concerned.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaNotReadyReason {
    /// The broker is a slave with a fixed role, and has not caught up closely enough with its
    /// master.
    #[error(transparent)]
    Slave(#[from] SlaveNotReadyReason),
    /// The broker is a master with a fixed role, and waits for its slaves before it serves. Holds
    /// the reason for the wait.
    #[error("{0}")]
    CatchingUp(String),
    /// In controller mode: the broker is neither a master nor a slave. Holds the `problem` field of
    /// the broker's status.
    #[error("{0}")]
    NoRole(String),
    /// In controller mode: the broker follows a master, but is not electable.
    #[error("not in sync with its master yet")]
    NotInSync,
}

/// Checks replication for the readiness probe.
pub fn ready(broker: &BrokerState) -> Result<(), ReplicaNotReadyReason> {
    if let Some(status) = member_status(broker) {
        return member_status::ready(status);
    }

    if broker.node.role.current().role == ReplicaRole::Slave {
        let max_lag_bytes = broker.node.config().ha_ready_max_lag_bytes;
        let limit = u64::try_from(max_lag_bytes).unwrap_or(0);
        return Ok(broker
            .ha_client
            .ready(broker.store.written_offset(), limit)?);
    }

    match broker.node.catch_up_reason() {
        Some(reason) => Err(ReplicaNotReadyReason::CatchingUp(reason)),
        None => Ok(()),
    }
}

/// Whether a slave is in sync. In controller mode, the slave must be in the in-sync set. With fixed
/// roles, its log must be close enough to the master's.
pub(crate) fn is_in_sync(broker: &BrokerState, replica: &replicas::SlaveReplica) -> bool {
    if let (Some(election), Some(id)) = (broker.controller_mode_state.get(), replica.replica_id) {
        return election
            .replica()
            .state()
            .is_some_and(|state| state.in_sync.contains(&id));
    }

    let acked = replica.acked_offset.load(Ordering::Relaxed);
    broker.store.written_offset().saturating_sub(acked)
        <= InSyncReplicaPolicy::new(&broker.node.config()).max_gap_bytes
}

/// Builds the response to GET_BROKER_HA_STATUS (907). A slave describes its connection to the
/// master. A master describes its connections to the slaves.
pub(crate) fn status(broker: &BrokerState) -> HARuntimeInfo {
    let to_long = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    let confirm_offset = broker.store.confirm_offset();

    // In controller mode, a member without a role reports as a slave too.
    let is_slave = broker.node.role.role() == ReplicaRole::Slave;
    let is_controller_mode = broker.controller_mode_state.get().is_some();
    if is_slave || (is_controller_mode && !broker.node.is_master()) {
        let ha_client = broker.ha_client.status();
        return HARuntimeInfo {
            ha_client_runtime_info: HAClientRuntimeInfo {
                last_read_timestamp: ha_client.last_read_ms,
                last_write_timestamp: ha_client.last_write_ms,
                master_addr: ha_client.master_ha_address,
                master_flush_offset: 0,
                max_offset: to_long(confirm_offset),
                transferred_byte_in_second: to_long(ha_client.bytes_per_second),
            },
            master: false,
            ..HARuntimeInfo::default()
        };
    }

    let written_offset = broker.store.written_offset();
    let ha_connection_info: Vec<_> = broker
        .replicas
        .slaves()
        .iter()
        .map(|replica| {
            let acked_offset = replica.acked_offset.load(Ordering::Relaxed);
            HAConnectionRuntimeInfo {
                addr: replica.peer.to_string(),
                diff: to_long(written_offset.saturating_sub(acked_offset)),
                in_sync: is_in_sync(broker, replica),
                slave_ack_offset: to_long(acked_offset),
                transfer_from_where: to_long(replica.sent_offset.load(Ordering::Relaxed)),
                transferred_byte_in_second: to_long(
                    replica.bytes_per_second.load(Ordering::Relaxed),
                ),
            }
        })
        .collect();

    let in_sync_count = ha_connection_info.iter().filter(|c| c.in_sync).count();
    HARuntimeInfo {
        ha_client_runtime_info: HAClientRuntimeInfo::default(),
        in_sync_slave_nums: i32::try_from(in_sync_count).unwrap_or(i32::MAX),
        ha_connection_info,
        master: true,
        master_commit_log_max_offset: to_long(confirm_offset),
    }
}

/// Why a broker does not become master while its log awaits a repair.
const AWAITS_REPAIR: &str = "this broker waits for an intact copy of a corrupted part of its log: start the other brokers of its group, or set maxRepairWaitSeconds=0 to give that part up";

/// Returns the role with which a broker starts. A master that may have lost messages starts as
/// `Undecided`, and stays so until it has asked its slaves for those messages.
pub(crate) fn initial_role(config: &BrokerConfig) -> RoleState {
    let mut role = RoleState::configured(config);
    if catch_up::is_needed(config, &role) {
        role.withdraw();
    }
    role
}

/// Records in the store what its log may lack, according to the broker's configured role.
pub(crate) fn mark_possible_loss(config: &BrokerConfig, store: &MessageStore) {
    let role = RoleState::configured(config);
    let has_elections = config.enable_controller_mode || config.enable_dleger_commit_log;
    if role.role == ReplicaRole::Slave && !has_elections {
        // This slave may lack the last messages of its master's log, and an administrator may later
        // promote it to master. Consumers could then have offsets past the end of its log. The
        // lost-tail mark makes the promoted broker rewind those consumers.
        store.mark_lost_tail();
    }
    if catch_up::is_needed(config, &role) {
        catch_up::write_marker(config, store);
    }
}

/// The replication port. It is bound before the store is opened.
pub(crate) struct HaListener {
    /// The listening socket. It is `None` with DLedger, which replicates through its own port.
    listener: Option<runtime::net::UnregisteredTcpListener>,
    port: u16,
}

impl HaListener {
    /// Binds `haListenPort`. If `haListenPort` is 0, binds the main port plus one, as upstream
    /// does. If `listenPort` is 0 too, binds any free port. With DLedger, nothing is bound.
    pub(crate) fn bind(
        settings: &BrokerSettings,
        main_port: u16,
    ) -> Result<Self, (SocketAddr, io::Error)> {
        let config = &settings.raw_config;
        let port = match (config.ha_listen_port, config.listen_port) {
            (0, 0) => 0,
            (0, _) => main_port.saturating_add(1),
            (port, _) => port,
        };

        if config.enable_dleger_commit_log {
            return Ok(Self {
                listener: None,
                port,
            });
        }

        let address = SocketAddr::new(settings.bind_address, port);
        let (listener, bound) =
            remoting::listen::bind(address).map_err(|error| (address, error))?;
        Ok(Self {
            listener: Some(listener),
            port: bound.port(),
        })
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }
}

/// State that the replication tasks share.
#[derive(Clone)]
struct HaContext {
    broker: Arc<BrokerState>,
    ha: Arc<HaService>,
    client: RemotingClient,
    namesrv_client: RemotingClient,
    resolver: HostResolver,
}

impl HaContext {
    fn failover(&self) -> Option<&FailoverService> {
        self.ha.failover.as_ref()
    }
}

/// Starts the replication thread, which runs until [`HaService::stop`] is called. In DLedger mode,
/// `listener` has no socket, and no thread is started.
pub(crate) fn start(
    broker: &Arc<BrokerState>,
    ha: &Arc<HaService>,
    listener: HaListener,
) -> io::Result<()> {
    let Some(listener) = listener.listener else {
        return Ok(());
    };

    let runtime = runtime::task::current_thread_runtime()?;
    let context = HaContext {
        broker: Arc::clone(broker),
        ha: Arc::clone(ha),
        client: broker.node.client(),
        namesrv_client: broker.node.name_server_client(),
        resolver: HostResolver::from_env(),
    };
    let listener = {
        let _runtime_guard = runtime.enter();
        listener.register()?
    };

    // Every broker runs the `master` tasks, which serve slaves. The `role_tasks` differ:
    // - With failover, the broker sends heartbeats to the controller, and takes the roles that the
    //   controller assigns.
    // - With a fixed role, a master catches up with its slaves before it serves (`catch_up`), and a
    //   slave copies its master's log (`slave`).
    let run = async move {
        let stop = context.ha.stop.clone();
        let role_tasks = async {
            match context.failover() {
                Some(failover) => tokio::join!(failover.run(), elected::run(&context, failover)),
                None => tokio::join!(catch_up::run(&context), slave::run(&context)),
            }
        };
        let all_tasks = async {
            tokio::join!(
                master::accept(&context, listener),
                master::tick_loop(&context),
                role_tasks
            );
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = all_tasks => {}
        }
    };

    let thread = runtime::thread::spawn("replication", move || {
        runtime.block_on(run);
        // A read from a slow disk may still be running; the shutdown does not wait for it.
        runtime.shutdown_background();
    })?;
    *ha.thread.lock() = Some(thread);
    Ok(())
}

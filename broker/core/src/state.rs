//! The state that the components of a broker share. The state itself starts no tasks and never
//! calls a running component. Instead, the components hold a reference to the state and write
//! values into it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use config::broker::{BrokerConfig, BrokerRole, FlushDiskType};
use memory::{MemoryBudget, SendBufferInterner};
use protocol::response_code;
use remoting::RemotingClient;
use runtime::event_loop::EventLoop;
use runtime::sync::{Condvar, Mutex};
use store::{CommitLogWatermarks, MessageStore, PutError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::ack::{PendingSendAckTable, SendAckLevel, SendResponseEncoder};
use crate::client::rebalance_lock::RebalanceLockManager;
use crate::client::{
    ClientConnectionTable, ClientRegistrationMemoryTracker, ConsumerManager, ForcedRebalanceTable,
    GroupsToNotify, ProducerManager, RequestForwardingState, TopicRouteCache,
};
use crate::cold_reads::ColdReadLimiter;
use crate::config_file::ConfigFileWriter;
use crate::delay::schedule::ScheduleMessageService;
use crate::delay::timer_shares::TimerShares;
use crate::delay::timers::TimerMessageService;
use crate::fair_share::{UserCaps, user_share};
use crate::filter::FilterCache;
use crate::lite::LiteSubscriptionTable;
use crate::longpolling::PullRequestHoldService;
use crate::metadata::offset::ConsumerOffsetManager;
use crate::metadata::request_mode::MessageRequestModeManager;
use crate::metadata::shares::MetadataShares;
use crate::metadata::subscription::SubscriptionGroupManager;
use crate::metadata::topic::{TopicConfigManager, needs_settings};
use crate::metadata::users::AclUserManager;
use crate::node::role::ReplicaRole;
use crate::node::store_config::store_config;
use crate::node::{BrokerLifecyclePhase, BrokerNode};
use crate::pop::PopLeaseTable;
use crate::quota::{AuditPacer, QuotaLimiter};
use crate::replication::acting_state::ActingMasterState;
use crate::replication::election::{ControllerModeState, is_synchronous, required_replicas};
use crate::replication::ha_client::SharedHaClientStatus;
use crate::replication::metadata_sync::MetadataSyncState;
use crate::replication::replicas::SlaveReplicaSet;
use crate::send_backlog::SendBacklogs;
use crate::shared_flush::SharedFlush;
use crate::shared_limit::SharedLimit;
use crate::state_log::StateLog;
use crate::transaction::HalfMessageTable;
use crate::transaction_shares::TransactionShares;

/// Maximum number of concurrent disk reads for pulls. This many reads keep a disk busy, but leave
/// enough disk capacity for other work.
const COLD_READERS: usize = 4;
/// Limit of concurrent administrative requests that may block.
const BLOCKING_WORKERS: usize = 8;
/// Maximum number of [cold queues](store::MessageStore::is_queue_cold) that are loaded from disk
/// for requests at the same time.
pub const QUEUE_LOADERS: usize = 8;
/// The number of threads in [`SlowRequestResourcePools::table_scans`]. Each thread may need a whole
/// CPU core, and memory for a copy of a table.
const TABLE_SCANNERS: usize = 2;
/// Maximum number of running and waiting tasks in a [`BlockingPool`]. A further task is rejected as
/// overload, unless its user has fewer than [`GUARANTEED_BLOCKING_TASKS`] tasks.
const MAX_BLOCKING_TASKS: usize = 10_000;
/// A user may always have this many tasks in a [`BlockingPool`], even if other users have filled
/// the pool. The same holds for the broker's own tasks.
const GUARANTEED_BLOCKING_TASKS: usize = 16;
/// Limit of pulls that wait for memory; further ones are refused as overload.
const MAX_PULLS_WAITING_FOR_MEMORY: usize = 20_000;
/// Timeout for writing a message that the broker itself produces.
const INNER_PUT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which a blocked thread checks whether replication has advanced. The thread has
/// to poll, because reports from slaves do not wake it.
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The end of the commit log at one moment.
#[derive(Clone, Copy, Debug)]
pub struct CommitLogEndSnapshot {
    /// The value of [`PendingSendAckTable::epoch`] when this snapshot was taken.
    ack_epoch: u64,
    phy_offset: u64,
}

/// The durability that a change of topics, groups or users must reach before the broker responds.
#[derive(Clone, Copy, Debug)]
pub enum MetadataAckLevel {
    /// The change must be appended to this broker's log.
    Appended,
    /// The change must be flushed, and replicated like a message. The field is the value that
    /// [`BrokerState::log_end`] returned before the change.
    Durable(CommitLogEndSnapshot),
}

/// Why a broker does not serve a request that needs a master. The error message becomes the remark
/// of the response.
#[derive(Debug, thiserror::Error)]
pub enum MasterUnavailableReason {
    #[error("the broker[{0}] sending message is forbidden")]
    NotRunning(IpAddr),
    #[error("[REJECTREQUEST]system busy, start flow control for a while: this broker is a slave")]
    FixedSlave,
    #[error("service not available now: this broker does not lead its group")]
    NotLeader,
    #[error("service not available now: {0}")]
    CatchingUp(String),
    #[error("service not available now: the group has no master yet")]
    NoMaster,
    #[error(
        "service not available now: this broker reaches neither the controller nor its slaves, and may have been replaced"
    )]
    Isolated,
    #[error(
        "service not available now: this group takes messages only while {required} of its brokers are in sync: start or repair the others"
    )]
    TooFewInSync { required: usize },
}

impl MasterUnavailableReason {
    /// The response code.
    pub fn code(&self) -> i32 {
        match self {
            Self::NotRunning(_) => response_code::NO_PERMISSION,
            Self::FixedSlave => response_code::SYSTEM_BUSY,
            // Use SERVICE_NOT_AVAILABLE, because it makes clients retry at another broker group.
            // SLAVE_NOT_AVAILABLE would not.
            Self::NotLeader
            | Self::CatchingUp(_)
            | Self::NoMaster
            | Self::Isolated
            | Self::TooFewInSync { .. } => response_code::SERVICE_NOT_AVAILABLE,
        }
    }
}

/// Why the broker cannot confirm that a record is as durable as an acknowledged message. The record
/// is one that the broker has written itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurabilityWaitError {
    /// The log refused the record.
    #[error(transparent)]
    Refused(#[from] PutError),
    /// The record is in this broker's log, but its durability was not confirmed. The record may not
    /// survive the loss of this broker's log.
    #[error("the disk or the other brokers of the group did not confirm it in time")]
    Unconfirmed,
    /// This broker is not the master, so nothing was changed.
    #[error("service not available now: this broker does not lead its group")]
    NotMaster,
}

/// The state that the components of a broker share: data and handles.
pub struct BrokerState {
    /// The broker itself: settings, role, statistics.
    pub node: BrokerNode,
    /// The message store, with the commit log and the queues.
    pub store: Arc<MessageStore>,
    /// Topics, groups and offsets.
    pub metadata: BrokerMetadata,
    /// The state log, which stores and replicates consumer offsets, delivery progress and
    /// deletions.
    pub state_log: Arc<StateLog>,
    /// Connected clients.
    pub clients: ClientManagers,
    /// Send requests whose responses are held back until the log is durable enough.
    pub pending_send_acks: PendingSendAckTable,
    /// How many of the messages that wait to become durable belong to each user.
    pub send_backlogs: SendBacklogs,
    /// How many connections and waiting polls one ordinary user may have.
    pub user_caps: UserCaps,
    /// Pulls that wait for messages.
    pub suspended_polls: PullRequestHoldService,
    /// Limits how much consumers read from the old part of the log.
    pub cold_reads: ColdReadLimiter,
    /// The parsed filters of consumers.
    pub filters: FilterCache,
    /// Delivers delayed messages.
    pub schedule: Arc<ScheduleMessageService>,
    /// Tracks which half messages of transactions are still open.
    pub half_messages: HalfMessageTable,
    /// Each user's share of the open transactions.
    pub transaction_shares: TransactionShares,
    /// Messages that consumers have popped.
    pub pop_leases: PopLeaseTable,
    /// Subscriptions to lite topics.
    pub lite_subscriptions: Arc<LiteSubscriptionTable>,
    /// Delivers timer messages, each of which has its own delivery time.
    pub timers: Arc<TimerMessageService>,
    /// Each user's share of the timer messages that are due at the same time.
    pub timer_shares: TimerShares,
    /// Each user's share of the messages with a delay level that are due at the same time. Another
    /// thread delivers these messages, so they do not compete with timer messages.
    pub delay_level_shares: TimerShares,
    /// Limits how fast each user can write to the audit log.
    pub audit_pacer: AuditPacer,
    /// On a master: how much of the log each slave has.
    pub replicas: SlaveReplicaSet,
    /// In controller mode: this broker as a member of its group.
    pub controller_mode_state: OnceLock<Arc<ControllerModeState>>,
    /// On a slave: the connection to its master.
    pub ha_client: SharedHaClientStatus,
    /// On a slave: the state of its copies of the master's metadata.
    pub metadata_sync: MetadataSyncState,
    /// On a slave: whether the slave stands in for its absent master.
    pub acting_master: ActingMasterState,
    /// Connections to the masters of other broker groups. This broker uses them to pass on a reply
    /// message if the waiting producer is connected only to another master. It also uses them to
    /// deliver delayed messages that become due while its own master is down. The requests of
    /// ordinary users go through [`Self::other_masters_client_for`] instead.
    pub other_masters_client: RemotingClient,
    /// See [`Self::other_masters_client_for`].
    other_masters_client_by_user: Mutex<HashMap<Arc<str>, RemotingClient>>,
    /// Connections for requests to name servers.
    pub namesrv_client: RemotingClient,
    /// Cached topic routes, for clients that request routes from this broker.
    pub routes: TopicRouteCache,
    /// Threads and memory for requests that are not served on their connection's task.
    pub pools: SlowRequestResourcePools,
    /// The event loop that serves client connections.
    pub event_loop: EventLoop,
    /// The threads that are blocked until the log is written.
    write_waiters: WriteWaiters,
    /// The callers of [`Self::publish_metadata`] that wait for their changes to be appended.
    metadata_flush: SharedFlush<Result<u64, DurabilityWaitError>>,
}

/// Topics, groups, offsets and users.
#[derive(Clone)]
pub struct BrokerMetadata {
    /// Topics.
    pub topics: Arc<TopicConfigManager>,
    /// Consumer groups' settings.
    pub groups: Arc<SubscriptionGroupManager>,
    /// Consumer offsets.
    pub offsets: Arc<ConsumerOffsetManager>,
    /// The request mode (pull or pop) in which each consumer group consumes each topic.
    pub request_modes: Arc<MessageRequestModeManager>,
    /// The users of RocketMQ 5.3's access control, and their permissions.
    pub users: Arc<AclUserManager>,
    /// Each user's share of the topics, groups, offsets and light queues.
    pub shares: Arc<MetadataShares>,
    /// Writes the JSON config files on a background thread.
    pub config_writer: Arc<ConfigFileWriter>,
}

impl BrokerMetadata {
    /// The names and limiters of everything that has a quota: users, then topics, then consumer
    /// groups, each sorted by name.
    pub fn quotas(&self) -> Vec<(String, Arc<QuotaLimiter>)> {
        let topics = self.topics.table();
        let topic_quotas = topics
            .iter()
            .filter_map(|topic| Some((topic.name().to_owned(), topic.quota.clone()?)));
        let mut limiters = self.users.quotas();
        limiters.extend(topic_quotas.chain(self.groups.quotas()));
        limiters.sort_by_cached_key(|(name, limiter)| (limiter.scope() as u8, name.clone()));
        limiters
    }
}

/// Connected clients.
#[derive(Default)]
pub struct ClientManagers {
    /// Consumers online.
    pub consumers: ConsumerManager,
    /// The consumer groups that wait for a thread to notify their members.
    pub groups_to_notify: GroupsToNotify,
    /// Producers online.
    pub producers: ProducerManager,
    /// Connections that have sent a heartbeat.
    pub connections: ClientConnectionTable,
    /// Limits the memory that the tables of consumers and producers use.
    pub registration_memory: ClientRegistrationMemoryTracker,
    /// The queue locks that ordered consumers hold.
    pub locks: Arc<RebalanceLockManager>,
    /// Tracks the consumer groups that this broker forces to rebalance after it has become master.
    pub forced_rebalances: ForcedRebalanceTable,
    /// Consumer groups that have just begun to read a topic, for `honorConsumeFromWhere`.
    pub new_readers: crate::client::NewReaderTable,
    /// Caches the ranges of consecutive messages that are known not to match a consumer's tag
    /// filter.
    pub filtered_runs: crate::client::FilteredRunCache,
    /// Requests that are forwarded to the master.
    pub forwarding: RequestForwardingState,
}

/// Threads and memory for requests that are not served on their connection's task.
pub struct SlowRequestResourcePools {
    /// The threads that read messages from disk for pulls.
    pub cold_reads: BlockingPool,
    /// The threads for administrative requests that block, because they read or write files or wait
    /// for the log.
    pub admin_requests: BlockingPool,
    /// The threads that read the files of a queue when it is first used after a start. They are
    /// separate from the other threads, because send requests wait for them.
    pub queue_loads: BlockingPool,
    /// The threads for work that grows with a table in memory, such as listing all topics. These
    /// threads never wait for the disk or for another broker.
    pub table_scans: BlockingPool,
    /// One permit for each pull that waits for memory.
    pub waiting_pull_permits: SharedLimit,
    /// The record buffers of the large responses that are being sent. Responses with the same
    /// records share a buffer. The key has three parts: the id of the memory pool that the buffer
    /// is charged to, the memory address of the queue that holds the records, and the queue offset
    /// after the last record.
    pub shared_response_buffers: SendBufferInterner<(usize, usize, i64)>,
}

impl SlowRequestResourcePools {
    /// Creates the pools on the caller's runtime.
    pub fn new() -> Self {
        Self {
            cold_reads: BlockingPool::new(COLD_READERS),
            admin_requests: BlockingPool::new(BLOCKING_WORKERS),
            queue_loads: BlockingPool::new(QUEUE_LOADERS),
            table_scans: BlockingPool::new(TABLE_SCANNERS),
            waiting_pull_permits: SharedLimit::new(MAX_PULLS_WAITING_FOR_MEMORY),
            shared_response_buffers: SendBufferInterner::default(),
        }
    }
}

impl Default for SlowRequestResourcePools {
    fn default() -> Self {
        Self::new()
    }
}

/// Runs tasks that may block. Both the number of running tasks and the number of waiting ones are
/// limited, and each user has a share of both.
///
/// Each user has fewer permits than the pool has threads. A task first waits for one of its user's
/// permits, and only then joins the pool's queue for a thread. So even if a user has very many
/// tasks, they never occupy all threads, and only a few of them are ahead of another user's task.
pub struct BlockingPool {
    runtime: runtime::task::Handle,
    permits: Arc<Semaphore>,
    threads_per_user: usize,
    /// The semaphore of each user, with `threads_per_user` permits. It exists only while the user
    /// has tasks.
    permits_by_user: Mutex<HashMap<Arc<str>, Weak<Semaphore>>>,
    /// The tasks that are running or waiting.
    tasks: SharedLimit,
}

impl BlockingPool {
    fn new(threads: usize) -> Self {
        Self {
            runtime: runtime::task::Handle::current(),
            permits: Arc::new(Semaphore::new(threads)),
            // Even in the smallest pool, one user may not take all threads.
            threads_per_user: user_share(threads, 0).min(threads - 1),
            permits_by_user: Mutex::default(),
            tasks: SharedLimit::new(MAX_BLOCKING_TASKS),
        }
    }

    /// Runs the broker's own `work`, which belongs to no user, on a thread that may block. Returns
    /// false if too many tasks are waiting.
    #[must_use]
    pub fn run(&self, work: impl FnOnce() + Send + 'static) -> bool {
        self.run_for(None, work)
    }

    /// Runs `work` for `user` on a thread that may block, when one is free. Returns false if too
    /// many tasks are waiting, in the whole pool or for this user.
    #[must_use]
    pub fn run_for(&self, user: Option<&Arc<str>>, work: impl FnOnce() + Send + 'static) -> bool {
        self.run_with_permit(user, None, work)
    }

    /// Like [`Self::run_for`], but never refuses a task that has a `permit`, because the permit's
    /// semaphore already limits the number of such tasks. The task holds the permit until it ends.
    #[must_use]
    pub fn run_with_permit(
        &self,
        user: Option<&Arc<str>>,
        permit: Option<OwnedSemaphorePermit>,
        work: impl FnOnce() + Send + 'static,
    ) -> bool {
        let place = match self.tasks.try_take(user, 1) {
            Some(place) => place,
            None if permit.is_some() || self.tasks.held_by(user) < GUARANTEED_BLOCKING_TASKS => {
                self.tasks.charge(user, 1)
            }
            None => return false,
        };

        let user_permits = user.map(|user| self.permits_of(user));
        let permits = Arc::clone(&self.permits);
        self.runtime.spawn(async move {
            let user_permit = match user_permits {
                Some(user_permits) => Some(user_permits.acquire_owned().await),
                None => None,
            };
            let thread_permit = permits.acquire_owned().await;
            let task = runtime::task::spawn_blocking(move || {
                let _permits = (permit, thread_permit, user_permit);
                work();
            });
            let _ = task.await;
            drop(place);
        });
        true
    }

    fn permits_of(&self, user: &Arc<str>) -> Arc<Semaphore> {
        let mut permits_by_user = self.permits_by_user.lock();
        if let Some(permits) = permits_by_user.get(user).and_then(Weak::upgrade) {
            return permits;
        }

        // Before the map has to grow, remove the users who have no tasks.
        if permits_by_user.len() == permits_by_user.capacity() {
            permits_by_user.retain(|_, permits| permits.strong_count() > 0);
        }
        let permits = Arc::new(Semaphore::new(self.threads_per_user));
        permits_by_user.insert(Arc::clone(user), Arc::downgrade(&permits));
        permits
    }

    /// Number of tasks that run or wait.
    pub fn tasks(&self) -> usize {
        self.tasks.used()
    }

    /// The runtime of the pool.
    pub fn runtime(&self) -> &runtime::task::Handle {
        &self.runtime
    }

    /// Blocks until the future is ready. Call it only on a thread that may block.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }
}

/// The threads that are blocked until a watermark of the commit log advances.
#[derive(Default)]
struct WriteWaiters {
    waiter_count: AtomicUsize,
    lock: Mutex<()>,
    write_position_advanced: Condvar,
}

impl WriteWaiters {
    fn wake(&self) {
        let _guard = self.lock.lock();
        self.write_position_advanced.notify_all();
    }
}

impl BrokerState {
    /// Creates the broker's shared state from the components that have already been opened. All
    /// other components start empty.
    pub fn new(
        node: BrokerNode,
        store: Arc<MessageStore>,
        metadata: BrokerMetadata,
        state_log: Arc<StateLog>,
        pending_send_acks: PendingSendAckTable,
        schedule: Arc<ScheduleMessageService>,
        timers: Arc<TimerMessageService>,
    ) -> Self {
        let other_masters_client = node.client();
        let namesrv_client = node.name_server_client();
        let clients = ClientManagers::default();

        // A broker is an *initial copy* while it has not caught up with its master yet. The
        // consumer offsets of such a broker may be far too old.
        let metadata_sync = MetadataSyncState::default();
        metadata_sync.set_initial_copy(Self::starts_as_initial_copy(&node, &store));

        // If the master is elected, record the queue locks of ordered consumers in the state log,
        // so that a new master can take them over.
        if node.elects_master() {
            state_log.include_queue_locks(Arc::clone(&clients.locks));
        }

        let state = Self {
            routes: TopicRouteCache::new(namesrv_client.clone(), &node.config().namesrv_addr),
            namesrv_client,
            replicas: SlaveReplicaSet::new(Arc::clone(&node.clock)),
            lite_subscriptions: Arc::clone(state_log.lite_subscriptions()),
            user_caps: UserCaps::new(&node.settings.raw_config, node.settings.memory_limit_bytes),
            node,
            store,
            metadata,
            state_log,
            clients,
            pending_send_acks,
            send_backlogs: SendBacklogs::default(),
            suspended_polls: PullRequestHoldService::default(),
            cold_reads: ColdReadLimiter::default(),
            filters: FilterCache::default(),
            schedule,
            half_messages: HalfMessageTable::default(),
            transaction_shares: TransactionShares::default(),
            timer_shares: TimerShares::default(),
            delay_level_shares: TimerShares::default(),
            audit_pacer: AuditPacer::default(),
            pop_leases: PopLeaseTable::default(),
            timers,
            controller_mode_state: OnceLock::new(),
            ha_client: SharedHaClientStatus::default(),
            metadata_sync,
            acting_master: ActingMasterState::default(),
            other_masters_client,
            other_masters_client_by_user: Mutex::default(),
            pools: SlowRequestResourcePools::new(),
            event_loop: EventLoop::default(),
            write_waiters: WriteWaiters::default(),
            metadata_flush: SharedFlush::new(),
        };
        state.apply_user_caps();
        state
    }

    /// Returns the client that forwards a user's requests to other masters. `memory` is that user's
    /// share of the memory budget.
    ///
    /// Each ordinary user has a separate client, because a master stops reading from a connection
    /// once the connection's user has used up its share of the memory.
    pub fn other_masters_client_for(&self, memory: &MemoryBudget) -> RemotingClient {
        let Some(user) = &memory.user else {
            return self.other_masters_client.clone();
        };
        self.other_masters_client_by_user
            .lock()
            .entry(Arc::clone(user))
            .or_insert_with(|| self.node.forwarding_client(memory))
            .clone()
    }

    /// Passes [`Self::user_caps`] to the tables that enforce their users' shares themselves.
    fn apply_user_caps(&self) {
        let caps = self.user_caps;
        let clients = &self.clients;

        clients
            .registration_memory
            .memory()
            .set_user_cap(caps.registration_bytes);
        clients
            .consumers
            .subscription_memory()
            .set_user_cap(caps.subscription_bytes);
        clients.locks.memory().set_user_cap(caps.queue_lock_bytes);
        clients
            .forwarding
            .master_links
            .set_user_cap(caps.connections);
        self.transaction_shares
            .limit()
            .set_user_cap(caps.transactions);
        self.pop_leases.batch_limit.set_user_cap(caps.pop_batches);
        self.timer_shares.set_memory_cap(caps.timer_bytes);
        self.lite_subscriptions.set_user_caps(caps);
    }

    /// Whether the broker starts as an *initial copy*: a replica that has not caught up yet, and
    /// whose consumer offsets may therefore be far too old.
    fn starts_as_initial_copy(node: &BrokerNode, store: &MessageStore) -> bool {
        if node.elects_master() {
            return true;
        }

        // With fixed roles, only a slave with an empty log starts as an initial copy. A slave that
        // has a log is trusted at once, because its master may stay down for a long time. A slave
        // without name servers is also trusted, because it would never learn that it has caught up.
        let is_slave = node.role.role() == ReplicaRole::Slave;
        let has_empty_log = store.written_offset() == store.min_phy_offset();
        let has_name_servers = !node.config().namesrv_addr.is_empty();
        is_slave && has_empty_log && has_name_servers
    }

    /// Wakes the suspended pop requests of a consumer group. Call this when messages that the group
    /// could not pop before may have become available. `topic` may be the queue name of a lite
    /// topic.
    pub fn wake_consumers(&self, topic: &str, group: &str) {
        match protocol::lite::parse_queue_name(topic) {
            Some((parent, name)) => {
                self.lite_subscriptions
                    .mark_ready(parent, group, name, &self.suspended_polls)
            }
            None => self.suspended_polls.wake_pop(topic, group),
        }
    }

    /// Makes `client` check each of its lite topics for messages again. If `client` is `None`,
    /// every client of the group does so.
    pub fn dispatch_lite(&self, parent: &str, group: &str, client: Option<&str>) {
        self.lite_subscriptions.mark_all_ready(
            |key| {
                (key.parent_topic, key.group) == (parent, group)
                    && client.is_none_or(|c| c == key.client_id)
            },
            &self.suspended_polls,
        );
    }

    /// Whether the log has all changes of topics, groups and users, and the name servers know every
    /// topic.
    pub fn is_metadata_published(&self) -> bool {
        self.node.registrar.is_up_to_date() && !self.state_log.has_unlogged_metadata()
    }

    /// Appends the pending changes of topics, groups and users to the log. Then waits until their
    /// records reach `level`, and until the name servers know every topic. An unresponsive name
    /// server causes only a brief delay. Returns the log position at which the records end.
    ///
    /// # Errors
    ///
    /// If the log refuses the records, or they do not reach `level` in time.
    pub async fn publish_metadata(
        self: &Arc<Self>,
        level: MetadataAckLevel,
    ) -> Result<u64, DurabilityWaitError> {
        self.publish_metadata_for(None, level).await
    }

    /// Like [`Self::publish_metadata`], but charges the wait to `user`. Each user may occupy only a
    /// share of the threads for administrative requests.
    ///
    /// # Errors
    ///
    /// As [`Self::publish_metadata`], or if the user's share is used up.
    pub async fn publish_metadata_for(
        self: &Arc<Self>,
        user: Option<&Arc<str>>,
        level: MetadataAckLevel,
    ) -> Result<u64, DurabilityWaitError> {
        let state = Arc::clone(self);
        let (sender, receiver) = oneshot::channel();
        match level {
            // Sends and heartbeats use this level. They must not wait for administrative requests,
            // so the task does not run in the pool `admin_requests`. Concurrent callers share one
            // flush, which the first of them starts.
            MetadataAckLevel::Appended => {
                let is_first_waiter = self.metadata_flush.join(sender);
                if is_first_waiter {
                    runtime::task::spawn_blocking(move || state.run_shared_metadata_flush());
                }
            }
            MetadataAckLevel::Durable(before) => {
                // If the pool rejects the task, `sender` is dropped, and the caller gets
                // `Unconfirmed`.
                let _ = self.pools.admin_requests.run_for(user, move || {
                    let _ = sender.send(state.wait_metadata_durable(before));
                });
            }
        }

        let end = receiver
            .await
            .unwrap_or(Err(DurabilityWaitError::Unconfirmed));

        // The client's next step may be to ask the name servers for a new topic.
        self.node.registrar.wait_up_to_date().await;
        end
    }

    /// Appends the pending changes of topics, groups and users, and sends the result to all callers
    /// that have joined `metadata_flush`. Blocks.
    fn run_shared_metadata_flush(&self) {
        self.metadata_flush.run(|| {
            self.state_log
                .flush_metadata()
                .map_err(DurabilityWaitError::from)
        });
    }

    /// Deletes a topic together with its leases, offsets, statistics and waiting messages. Call
    /// this method inside [`Self::change_state`], and persist the offsets there. Call
    /// [`StateLog::remove_deleted_queues`] afterwards. Blocks.
    ///
    /// # Errors
    ///
    /// If this broker is not the master, or its log has no room. The topic is not deleted then.
    pub fn delete_topic(&self, topic: &str) -> Result<(), PutError> {
        self.state_log.delete_topic(topic, || {
            self.lite_subscriptions
                .remove_clients(|key, _| key.parent_topic == topic);
            self.pop_leases.remove_queues(|group, popped, id| {
                let parent = protocol::lite::parse_queue_name(popped).map(|(parent, _)| parent);
                parent == Some(topic) || id.topic_kind.topic(group, popped) == topic
            });
        })?;
        self.node.stats.remove_topic(topic);
        Ok(())
    }

    /// Deletes a consumer group together with its lite subscriptions and statistics. If
    /// `deletes_offsets` is set, the group's offsets are deleted too. Call this method inside
    /// [`Self::change_state`], and persist the offsets there. Blocks.
    pub fn delete_group(&self, group: &str, deletes_offsets: bool) -> Result<(), PutError> {
        self.state_log.delete_group(group, deletes_offsets)?;
        self.lite_subscriptions
            .remove_clients(|key, _| key.group == group);
        self.node.stats.remove_group(group);
        Ok(())
    }

    /// Runs `change`, an administrative operation such as a deletion or a change of offsets or
    /// request modes. Then blocks until the record of the change is as durable as an acknowledged
    /// message.
    ///
    /// A synchronous master that has no slave does not wait for a slave, because consumption
    /// continues without one.
    pub fn change_state<T, E: From<DurabilityWaitError>>(
        &self,
        change: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let log_end_before = self.log_end();
        if !self.node.is_master() {
            return Err(DurabilityWaitError::NotMaster.into());
        }

        let result = change();
        // This broker may have lost the master role during `change`. If so, roll back the part of
        // the change that is not in the log. On a master, this call does nothing.
        self.state_log.discard_unlogged();
        let value = result?;

        self.state_log.flush().map_err(DurabilityWaitError::from)?;
        let end = self.store.appended_offset();

        // Wait for the metadata records first, because this wait also flushes them. A deleted topic
        // cannot be created again until the record of its deletion is flushed. So the flush has to
        // happen even if no slave responds and the second wait fails.
        self.wait_metadata_durable(log_end_before)?;
        self.wait_durable(end, log_end_before.ack_epoch)?;
        Ok(value)
    }

    /// The current end of the log. Call this before a change, for [`MetadataAckLevel::Durable`].
    pub fn log_end(&self) -> CommitLogEndSnapshot {
        CommitLogEndSnapshot {
            ack_epoch: self.pending_send_acks.epoch(),
            phy_offset: self.store.appended_offset(),
        }
    }

    /// Appends the pending changes of topics, groups and users, and waits until they are durable.
    /// Returns where their records end.
    ///
    /// These records are flushed even with `ASYNC_FLUSH`, because Apache's broker also syncs its
    /// metadata files.
    fn wait_metadata_durable(
        &self,
        log_end_before: CommitLogEndSnapshot,
    ) -> Result<u64, DurabilityWaitError> {
        let end = self.state_log.flush_metadata()?;
        if !self.store.wait_flushed(end, INNER_PUT_TIMEOUT) {
            return Err(DurabilityWaitError::Unconfirmed);
        }

        if !self.node.elects_master() {
            return self
                .wait_durable(end, log_end_before.ack_epoch)
                .map(|_| end);
        }

        // Another master may have replaced this broker. In that case, the request may have found
        // nothing to change only because this broker's tables are stale. To prove that the tables
        // are current, a record must be confirmed after the request has arrived (Raft paper,
        // section 8). So if the log has not grown, append an empty record. Then wait until a
        // position past `log_end_before` is confirmed.
        if self.store.appended_offset() == log_end_before.phy_offset {
            self.state_log.append_no_op()?;
        }
        self.wait_durable(
            end.max(log_end_before.phy_offset + 1),
            log_end_before.ack_epoch,
        )
        .map(|_| end)
    }

    /// Returns how durable a record must be before the broker responds, and the code of that
    /// response. `end` is the log position at which the record ends.
    ///
    /// The code is `SUCCESS`, or `SLAVE_NOT_AVAILABLE` if a synchronous master has no slave to wait
    /// for. `no_wait` stands for the message property `WAIT=false`, with which the producer waits
    /// neither for the flush nor for replication.
    #[inline]
    pub fn ack_level(&self, config: &BrokerConfig, no_wait: bool, end: u64) -> (SendAckLevel, i32) {
        if self.node.settings.dledger.is_some() {
            // In a dledger group, the level `Confirmed` means that Raft has committed the record.
            // That already gives all the durability that the group promises.
            return (SendAckLevel::Confirmed, response_code::SUCCESS);
        }

        // `local_level` is the level that applies if the response does not wait for slaves.
        // `Confirmed` means that the record is visible to consumers, and `Flushed` that it is also
        // on disk.
        let must_flush = config.flush_disk_type == FlushDiskType::SyncFlush && !no_wait;
        let local_level = if must_flush {
            SendAckLevel::Flushed
        } else {
            SendAckLevel::Confirmed
        };

        // Only a synchronous master with a fixed role needs a level that waits for slaves.
        // Controller mode needs no such level, because there a record becomes `Confirmed` only when
        // every member that could be elected has it.
        let needs_slave_ack = config.broker_role == BrokerRole::SyncMaster
            && !no_wait
            && !config.enable_controller_mode;
        if !needs_slave_ack {
            return (local_level, response_code::SUCCESS);
        }

        // If no slave has replicated nearly up to `end`, do not wait for slaves, and report
        // `SLAVE_NOT_AVAILABLE`. Upstream 4.9 does the same (`HAService`).
        if !self.replicas.has_slaves_to_wait_for(config, end) {
            return (local_level, response_code::SLAVE_NOT_AVAILABLE);
        }

        let level = if must_flush {
            SendAckLevel::FlushedReplicated
        } else {
            SendAckLevel::Replicated
        };
        (level, response_code::SUCCESS)
    }

    /// Like [`Self::ack_level`], for a producer's message or transaction decision.
    ///
    /// Set `is_referenced` if a later request may depend on the appended record. In that case, the
    /// record must be visible by the time the broker responds.
    #[inline]
    pub fn send_ack_level(
        &self,
        config: &BrokerConfig,
        no_wait: bool,
        is_referenced: bool,
        end: u64,
    ) -> (SendAckLevel, i32) {
        let (level, code) = self.ack_level(config, no_wait, end);

        // Only controller mode adjusts the ack level. In that mode, a send waits for the slaves,
        // unless the master is asynchronous and `is_referenced` is false. Such a master may respond
        // before the record is replicated and visible.
        match level {
            _ if !config.enable_controller_mode => (level, code),
            SendAckLevel::Flushed => (SendAckLevel::FlushedReplicated, code),
            _ if is_referenced || is_synchronous(config) => (SendAckLevel::Replicated, code),
            _ => (SendAckLevel::Written, code),
        }
    }

    /// Blocks until the log up to `end` is as durable as an acknowledged message. Returns the
    /// response code that a send would get: success, or SLAVE_NOT_AVAILABLE. `epoch` is the value
    /// that [`PendingSendAckTable::epoch`] had before the records were appended.
    pub fn wait_durable(&self, end: u64, epoch: u64) -> Result<i32, DurabilityWaitError> {
        let (level, code) = self.ack_level(&self.node.config(), false, end);
        self.store.drive();
        let is_durable = self.wait_for_log(epoch, REPLICATION_POLL_INTERVAL, || {
            self.durable_offset(level) >= end
        });
        is_durable
            .then_some(code)
            .ok_or(DurabilityWaitError::Unconfirmed)
    }

    /// Changes the configuration in memory, and passes the new values to the components that use
    /// them.
    pub fn update_config(&self, change: impl FnOnce(&mut BrokerConfig)) {
        let addresses = || (self.node.address(), self.node.ha_address());
        let old_addresses = addresses();
        let (old_config, new_config) = self.node.change_config(change);

        // Register again if the name servers or this broker's own addresses have changed.
        if new_config.namesrv_addr != old_config.namesrv_addr || addresses() != old_addresses {
            self.routes.set_name_servers(&new_config.namesrv_addr);
            self.node.registrar.register_all();
        }

        self.store
            .reconfigure(&store_config(&self.node.settings, &new_config));

        // If the broker's permission has changed, two things follow:
        // - The broker's idle time (how long it has stored no message) restarts at zero, because it
        //   was measured under the old permission.
        // - `advance_version` registers all topics again, because clients learn of the permission
        //   from the name servers.
        if new_config.broker_permission != old_config.broker_permission {
            self.node.stats.reset_idle_time();
            self.metadata.topics.advance_version();
        }

        // The queue counts for ordered topics depend on the config keys `brokerPermission` and
        // `lostBrokerGroups`, which may have changed. So tell the other masters to fetch this
        // broker's counts again.
        self.metadata.topics.request_queue_announcement();

        self.metadata
            .topics
            .update_auto_create_template(&new_config);

        // Every response to a send contains the region id and the trace switch. If either has
        // changed, replace the encoder of these responses.
        let has_send_response_changed = new_config.region_id != old_config.region_id
            || new_config.trace_on != old_config.trace_on;
        if has_send_response_changed {
            let host = self.node.store_host();
            let encoder =
                SendResponseEncoder::new(host, &new_config.region_id, new_config.trace_on);
            self.pending_send_acks.set_encoder(encoder);
        }
    }

    /// Whether the message at this offset is so close to the end of the log that it counts as being
    /// in memory; `None` if there is no message. May read from disk.
    pub fn is_in_memory(
        &self,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> Result<Option<bool>, store::ReadError> {
        let units = self.store.query_consume_queue(topic, queue_id, offset, 1);
        Ok(units?.first().map(|(position, ..)| {
            let distance_from_end = self
                .store
                .written_offset()
                .saturating_sub(position.unsigned_abs());
            distance_from_end <= self.node.in_memory_bytes()
        }))
    }

    /// Whether the broker accepts sends. The store may still refuse them.
    pub fn accepts_sends(&self) -> Result<(), MasterUnavailableReason> {
        if self.node.phase() != BrokerLifecyclePhase::Running {
            return Err(MasterUnavailableReason::NotRunning(
                self.node.settings.advertised_ip,
            ));
        }
        if !self.node.is_master() {
            return Err(self.not_master());
        }
        if !self.replicas.has_enough_in_sync() {
            return Err(self.too_few_in_sync());
        }
        Ok(())
    }

    /// Whether this broker is a master that has lost contact with both the controller and its
    /// slaves.
    pub fn is_isolated(&self) -> bool {
        let election = self.controller_mode_state.get();
        election.is_some_and(|e| e.replica().is_isolated(self.node.clock.monotonic()))
    }

    #[cold]
    fn too_few_in_sync(&self) -> MasterUnavailableReason {
        if self.is_isolated() {
            return MasterUnavailableReason::Isolated;
        }
        MasterUnavailableReason::TooFewInSync {
            required: required_replicas(&self.node.config()),
        }
    }

    /// The number of pending timer messages of each topic, in the format of the response to
    /// GET_TIMER_METRICS (61) and of `config/timermetrics`.
    pub fn timer_metrics(&self) -> Option<String> {
        let table = self.metadata.topics.table();
        self.timers
            .encode_metrics(table.iter().map(|topic| topic.name()))
    }

    /// The reason that this broker gives when it rejects a request that only a master may serve. A
    /// slave with a fixed role responds like an upstream slave. In a group that elects its master,
    /// the response says that this member is not the leader.
    pub fn not_master(&self) -> MasterUnavailableReason {
        match self.node.role.role() {
            ReplicaRole::Slave if !self.node.elects_master() => MasterUnavailableReason::FixedSlave,
            ReplicaRole::Slave => MasterUnavailableReason::NotLeader,
            _ => match self.node.catch_up_reason() {
                Some(reason) => MasterUnavailableReason::CatchingUp(reason),
                None => MasterUnavailableReason::NoMaster,
            },
        }
    }

    /// Returns the log position up to which the log is as durable as `level` requires. If a
    /// response waits for `level` and its record ends at or before this position, the response can
    /// be sent.
    pub fn durable_offset(&self, level: SendAckLevel) -> u64 {
        level.durable_offset(
            &self.store.watermarks(),
            self.replicas.replicated_position(),
        )
    }

    /// Called when a master's log may lose its uncommitted messages. Answers the send requests of
    /// those messages with "outcome unknown", and discards any state that may depend on the
    /// messages.
    ///
    /// The log is known to be committed up to `committed` or the store's confirm offset, whichever
    /// is higher. The confirm offset can lag while another thread is writing.
    pub fn mark_unknown_after(&self, committed: u64) {
        let mut marks = self.store.watermarks();
        marks.confirm = marks.confirm.max(committed);
        let replicated = self.replicas.replicated_position();
        self.pending_send_acks.begin_epoch(marks, replicated);

        self.state_log.end_writing();
        self.schedule.roll_back();
        self.half_messages.invalidate();
        self.pop_leases.invalidate();
        self.timers.roll_back();
        self.write_waiters.wake();
    }

    /// Topics that have queues in the store but no settings, because `topics.json` was lost or
    /// copied from another broker.
    pub fn topics_without_settings(&self) -> Vec<String> {
        let table = self.metadata.topics.table();
        self.store.topics_except(|topic| {
            let was_deleted = self.state_log.is_deleted(topic, 0);
            table.get(topic).is_some() || !needs_settings(topic) || was_deleted
        })
    }

    /// Blocks until the log is written up to `end`. Returns false on timeout, or if the store has
    /// failed. Also returns false if the ack epoch is no longer `epoch`, because the log may then
    /// have lost the records.
    pub fn wait_written(&self, end: u64, epoch: u64) -> bool {
        self.store.drive();
        self.wait_for_log(epoch, INNER_PUT_TIMEOUT, || {
            self.store.confirm_offset() >= end
        })
    }

    /// Blocks until `is_reached` returns true, and returns whether that happened. `is_reached`
    /// tests whether a record has been written or replicated as far as the caller needs. It is
    /// called whenever a watermark of the log moves, and at least once per `interval`.
    ///
    /// `epoch` is the value of [`PendingSendAckTable::epoch`] from before the record was appended.
    /// If the epoch has changed since, the log may have lost the record, so the result is false
    /// even if `is_reached` returns true. The result is also false on timeout, or if the store
    /// fails first.
    fn wait_for_log(&self, epoch: u64, interval: Duration, is_reached: impl Fn() -> bool) -> bool {
        if is_reached() {
            return epoch == self.pending_send_acks.epoch();
        }

        let is_done = || {
            is_reached()
                || self.store.poisoned().is_some()
                || self.pending_send_acks.epoch() != epoch
        };

        // The real clock runs `block`. A simulated clock instead runs other work until `is_done`
        // returns true.
        let mut block = || self.block_until_done_or_timeout(&is_done, interval);
        self.node.clock.wait(&is_done, &mut block);

        is_reached() && epoch == self.pending_send_acks.epoch()
    }

    /// Blocks this thread until `is_done` returns true, but no longer than `INNER_PUT_TIMEOUT`.
    /// Calls `is_done` whenever a watermark of the log moves, and at least once per `interval`.
    fn block_until_done_or_timeout(&self, is_done: &impl Fn() -> bool, interval: Duration) {
        let deadline = runtime::time::now() + INNER_PUT_TIMEOUT;
        let waiters = &self.write_waiters;

        // Count this thread as a waiter, because `watermark_moved` notifies the condition variable
        // only if there are waiters.
        waiters.waiter_count.fetch_add(1, Ordering::SeqCst);

        let mut guard = waiters.lock.lock();
        while !is_done() && runtime::time::now() < deadline {
            let until = deadline.min(runtime::time::now() + interval);
            waiters
                .write_position_advanced
                .wait_until(&mut guard, until);
        }
        drop(guard);

        waiters.waiter_count.fetch_sub(1, Ordering::SeqCst);
    }

    /// Called when a watermark of the commit log has moved. Sends the responses that were waiting
    /// for that watermark. If `should_spawn` is set, a spawned task sends them; otherwise the
    /// current thread does.
    pub fn watermark_moved(self: &Arc<Self>, marks: &CommitLogWatermarks, should_spawn: bool) {
        if should_spawn {
            let state = Arc::clone(self);
            self.pools.admin_requests.runtime.spawn(async move {
                let marks = state.store.watermarks();
                state
                    .pending_send_acks
                    .release(&marks, state.replicas.replicated_position());
            });
        } else {
            self.pending_send_acks
                .release(marks, self.replicas.replicated_position());
        }

        if marks.has_store_failed {
            let reason = self.store.poisoned();
            self.pending_send_acks
                .fail_all(reason.as_deref().unwrap_or("the store failed"));
        }

        if self.write_waiters.waiter_count.load(Ordering::SeqCst) > 0 {
            self.write_waiters.wake();
        }
    }
}

impl std::fmt::Debug for BrokerState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BrokerState")
            .field("name", &self.node.name())
            .field("address", &self.node.address())
            .finish_non_exhaustive()
    }
}

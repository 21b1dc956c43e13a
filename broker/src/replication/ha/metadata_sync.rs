//! Copies the master's metadata to a slave, and tracks whether the master is reachable.
//!
//! A RocketCluster master writes its state to the log ([`broker_core::state_log`]), so the slave
//! only has to request the users. If the master is any other broker, the slave polls it, as
//! upstream's `SlaveSynchronize` does. The slave polls for topics (21), groups (201), consumer
//! offsets (43), delay offsets (45), timers (60) and request modes (402). If the slave's log
//! contains a message of an unknown topic, the slave requests the topics from such a master
//! immediately.
//!
//! The copying runs on its own thread, separate from replication. All requests use one connection
//! to the master's main port. When that connection closes, the slave knows immediately that its
//! master is gone.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use admin::{AdminClient, AdminError};
use broker_core::BrokerState;
use broker_core::delay::timers::PeerBrokerTimerProgress;
use broker_core::metadata::merge::ConsumerOffsetTable;
use broker_core::metadata::offset::{SlaveOffsetCommit, split_key};
use broker_core::metadata::topic::{InvalidTopicConfig, TRANS_HALF_TOPIC, check_attributes};
use broker_core::metadata::users::AclUserTableSnapshot;
use broker_core::node::role::{ReplicaRole, RoleState};
use futures::future::join_all;
use protocol::body::{
    ConsumerOffsetSerializeWrapper, DataVersion, DelayOffsetSerializeWrapper,
    MessageRequestModeSerializeWrapper, SubscriptionGroupWrapper, TopicConfigSerializeWrapper,
};
use protocol::constants::OFFSETS_AFTER_FIELD;
use protocol::{RemotingCommand, json, request_code, response_code};
use remoting::{LogThrottle, RemotingClient};
use store::AppendPriority;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::replication::ha::divergence::{SlaveLogComparison, compare_with_slave};
use crate::replication::ha::error::{BrokerGroupMismatch, PeerBrokerRequestError};
use crate::replication::ha::peer::{self, EscapedMessageOffsets, PeerReplicationInfo};
use crate::transaction::transaction_check::GROUP as TRANSACTION_GROUP;

/// The ext field in which a slave reports how far it has read the state log
/// ([`broker_core::state_log::StateLog::read_phy_offset`]). The slave sets the field when it hands
/// consumer offsets back to its master. The field occurs in request 15 and in the response to
/// request 43. Upstream does not know the field.
pub(crate) const STATE_LOG_POSITION: &str = "stateLogPosition";
/// The ext field that carries [`SlaveOffsetCommit::replaced_master_offset`] when a slave sends a
/// consumer offset to its master.
pub(crate) const BASE_OFFSET: &str = "baseOffset";

/// An ext field of the response to GET_ALL_DELAY_OFFSET (45). Its value is a log position. All
/// delayed messages that the response marks as delivered were appended before this position.
/// Upstream does not know the field.
pub(crate) const DELIVERED_BELOW: &str = "deliveredBelow";

/// The request code that asks a RocketCluster master for its users. Upstream does not use it.
pub(crate) const ALL_USERS: i32 = 21_004;
/// A field of the [`ALL_USERS`] request: the version of the user table that the slave has.
pub(crate) const KNOWN_VERSION: &str = "knownVersion";
/// A field of the [`ALL_USERS`] request, for paging. The response begins with the first user after
/// this name.
pub(crate) const USERS_AFTER: &str = "usersAfter";

/// Timeout for one request to the master.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A slave requests topics and consumer groups only once in this many rounds, because they rarely
/// change and their metadata is large.
const ROUNDS_PER_TABLE_COPY: u32 = 3;
/// How long a slave waits before it asks its master about unknown topics. The pause lets one
/// request cover many new topics.
const UNKNOWN_TOPICS_INTERVAL: Duration = Duration::from_millis(50);
/// How long a slave waits for the comparison of its log with the master's log, before it copies
/// metadata. A slave with an empty log does not wait.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a starting master waits for its slaves to send their consumer offsets.
const OFFSETS_TIMEOUT: Duration = Duration::from_secs(3);
const COMPARISON_PAUSE: Duration = Duration::from_millis(10);
/// How long a sync round waits for the slave's log to catch up. The target is the position that the
/// master's log had when the round began.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a slave asks its master to release the slave's oldest log file. To release a file, the
/// master takes the messages that still wait in that file, and copies them to the end of the log.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// After this many failed sync rounds, the slave looks up its master at the name servers again.
const FAILURES_BEFORE_LOOKUP: u32 = 3;
/// Maximum number of consumer offsets that a slave sends to its master in one round. The remaining
/// offsets follow in the next round.
const MAX_OWN_COMMITS: usize = 500;
/// The response codes with which a broker says that it has no timers or no request modes. RocketMQ
/// 4.9 does not support the requests for this data. RocketMQ 5.x answers SYSTEM_ERROR if it has
/// nothing to return.
const FEATURE_ABSENT_CODES: &[i32] = &[
    response_code::REQUEST_CODE_NOT_SUPPORTED,
    response_code::SYSTEM_ERROR,
];

/// Why metadata cannot be copied from another broker of the group.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetadataSyncError {
    #[error(transparent)]
    Request(#[from] PeerBrokerRequestError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("no answer in time")]
    Timeout,
    #[error(transparent)]
    GroupMismatch(#[from] BrokerGroupMismatch),
    #[error("{address} does not serve as master yet")]
    MasterUndecided { address: String },
    #[error("the log of {address} has nothing in common with this slave's log")]
    UnrelatedLogs { address: String },
    #[error(transparent)]
    UnsupportedTopic(#[from] InvalidTopicConfig),
    #[error("its timer checkpoint is too short")]
    TruncatedTimerCheckpoint,
    #[error("the users changed while they were copied")]
    UsersChanged,
    #[error("its tables could not be saved")]
    NotSaved,
}

/// Starts the thread that copies metadata while the broker is a slave. Cancelling `stop` ends it.
pub(crate) fn start(
    broker: &Arc<BrokerState>,
    stop: CancellationToken,
) -> std::io::Result<runtime::thread::JoinHandle> {
    let runtime = runtime::task::current_thread_runtime()?;
    let broker = Arc::clone(broker);
    runtime::thread::spawn("slave-metadata", move || {
        runtime.block_on(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = SlaveSynchronizer::new(Arc::clone(&broker)).run() => {}
                () = send_release_requests(&broker) => {}
            }
        });
    })
}

/// On a slave, schedules a request that asks the master to release the slave's oldest log file.
/// `file` is the range of that file in the log. To release the file, the master copies the messages
/// that still wait in it to the end of the log.
///
/// Returns true if the file may be deleted now, because the master has made the copies and the
/// slave's disk is too full to receive them. In all other cases the result is false, and the slave
/// keeps the file until it has replicated the copies.
pub(crate) fn request_release(broker: &BrokerState, file: Range<u64>) -> bool {
    if broker.node.is_master() {
        return false;
    }

    let store = &broker.store;
    let state = &broker.metadata_sync;
    let largest_append = || store.config().max_message_size + super::slave::READ_BUFFER_BYTES;
    let writability = store.check_writable(AppendPriority::Essential, largest_append);
    let is_released = file.end <= state.deletable_below_phy_offset.swap(0, Ordering::AcqRel);

    // The master has made the copies, but there is no room to receive them. Only deleting the file
    // lets replication continue.
    if is_released && writability.is_err() {
        tracing::warn!(
            "the disk is full, so a file with waiting messages is deleted: this broker lacks them until it has caught up"
        );
        return true;
    }

    *state.retention_blocked_range.lock() = Some(file);
    false
}

/// Sends the master the requests that [`request_release`] has scheduled. Each request asks the
/// master to copy the waiting messages of a log file to the end of the log, so that this broker can
/// delete that file.
///
/// The requests are sent even while this broker has no role yet. A member that cannot copy anything
/// from the master stays without a role, but it still has to delete its files.
async fn send_release_requests(broker: &BrokerState) {
    let state = &broker.metadata_sync;
    let client = broker.node.client();
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;

        // Skip a request whose file is no longer the oldest, because that file has been deleted.
        let blocked_range = state.retention_blocked_range.lock().clone();
        let blocked_file = blocked_range.filter(|file| file.start == broker.store.min_phy_offset());
        let role = broker.node.role.current();
        let Some((file, registered_address)) = blocked_file.zip(role.master.address.as_ref())
        else {
            continue;
        };

        let master = peer::main_address(&client, broker, registered_address).await;
        let request = RemotingCommand::request(peer::HA_RELEASE_FILE).json_body(&file);
        if let Ok(Some(info)) = peer::fetch_peer_info(&client, &master).await
            && info.check_group(broker, &master).is_ok()
            && admin(&client).call(&master, request).await.is_ok()
        {
            state
                .deletable_below_phy_offset
                .store(file.end, Ordering::Release);
            *state.retention_blocked_range.lock() = None;
        }
    }
}

/// Waits for a role update after which this broker is no longer a slave of `master`. Never
/// completes if the channel closes first.
async fn wait_until_not_slave_of(master: &str, role_updates: &mut watch::Receiver<Arc<RoleState>>) {
    while role_updates.changed().await.is_ok() {
        let role = role_updates.borrow_and_update();
        if role.role != ReplicaRole::Slave || role.master.address.as_deref() != Some(master) {
            return;
        }
    }
    std::future::pending().await
}

/// Where a slave gets the master's state from: its offsets, delivery progress and tables.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StateSource {
    /// The slave reads the state from the replicated state log.
    StateLog,
    /// The slave polls the master with the same requests as upstream.
    Polling,
}

/// Copies the master's metadata to this slave, in rounds.
struct SlaveSynchronizer {
    /// The position that this slave's log must reach before its initial copy of the master's log
    /// counts as complete.
    initial_sync_end_phy_offset: Option<u64>,
    broker: Arc<BrokerState>,
    client: RemotingClient,
    master_address: String,
    /// The consumer offsets of the master's last response; `None` after the master was unreachable.
    last_master_consumer_offsets: Option<ConsumerOffsetTable>,
    /// The master's delay offsets that cannot be applied yet, with the position that this slave's
    /// log must reach first.
    pending_delay_offsets: Option<(u64, DelayOffsetSerializeWrapper)>,
    /// Topics that occur in this slave's log, but that neither the slave nor its master knows. The
    /// slave asks for these topics again only when the master's topic table changes or the next
    /// round begins.
    topics_unknown_to_master: HashSet<Box<str>>,
    is_acl_user_sync_refused: bool,
}

impl SlaveSynchronizer {
    fn new(broker: Arc<BrokerState>) -> Self {
        Self {
            client: broker.node.client(),
            broker,
            master_address: String::new(),
            last_master_consumer_offsets: None,
            pending_delay_offsets: None,
            topics_unknown_to_master: HashSet::new(),
            is_acl_user_sync_refused: false,
            initial_sync_end_phy_offset: None,
        }
    }

    /// Copies the metadata from the current master whenever this broker is a slave. Runs until the
    /// channel that announces this broker's role closes.
    async fn run(mut self) {
        let mut role_updates = self.broker.node.role.subscribe();
        loop {
            let role = Arc::clone(&role_updates.borrow_and_update());
            if let Some(master) = &role.master.address
                && role.role == ReplicaRole::Slave
            {
                let master = master.clone();
                tokio::select! {
                    () = self.follow(&master) => {}
                    () = wait_until_not_slave_of(&master, &mut role_updates) => {
                        // Mark the update as unseen, so that `changed` below returns at once.
                        role_updates.mark_changed();
                    }
                }

                self.client.disconnect(&self.master_address);
                self.forget_master();
            }

            if role_updates.changed().await.is_err() {
                return;
            }
        }
    }

    /// Copies the metadata from one master in rounds, until the future is dropped. The rounds are
    /// numbered from 0, and the numbering starts again after a failed round.
    ///
    /// `registered_address` is the master's address according to the name servers. That address is
    /// meant for clients, so round 0 checks whether the master has a better address for slaves.
    ///
    /// The tables that rarely change are copied only in every [`ROUNDS_PER_TABLE_COPY`]th round,
    /// starting with round 0.
    async fn follow(&mut self, registered_address: &str) {
        let mut round_number: u32 = 0;
        let mut failure_count: u32 = 0;
        let mut log_throttle = LogThrottle::default();

        loop {
            let started_at = Instant::now();
            if round_number == 0 {
                self.master_address =
                    peer::main_address(&self.client, &self.broker, registered_address).await;
            }

            let master = self.master_address.clone();
            let includes_tables = round_number.is_multiple_of(ROUNDS_PER_TABLE_COPY);
            match self.run_round(&master, includes_tables).await {
                Ok(()) => {
                    if let Some(outage) = log_throttle.record_success(Instant::now()) {
                        tracing::info!(
                            "the master {master} answers again after {} s",
                            outage.as_secs()
                        );
                    }
                    failure_count = 0;
                    round_number = round_number.wrapping_add(1);
                }
                Err(error) => {
                    if log_throttle.record_failure(Instant::now(), &error.to_string()) {
                        tracing::warn!(
                            "cannot copy topics, groups and offsets from the master {master}: {error}. This slave tries again every second. Check that it can reach this address, which the master registered (brokerIP1)"
                        );
                    }

                    self.forget_master();
                    failure_count += 1;

                    // After repeated failures, the master may have moved to another address.
                    // Register this slave again, because the name servers respond to a registration
                    // with the master's current address.
                    if failure_count.is_multiple_of(FAILURES_BEFORE_LOOKUP) {
                        self.broker.node.registrar.register_all();
                    }

                    round_number = 0;
                }
            }

            let interval_ms = self.broker.node.config().slave_sync_interval_ms;
            let next_round_at =
                started_at + Duration::from_millis(u64::try_from(interval_ms).unwrap_or(0));
            self.wait_next_round(&master, next_round_at).await;
        }
    }

    /// Resets everything that is known about the master, after it became unreachable or changed.
    fn forget_master(&mut self) {
        self.initial_sync_end_phy_offset = None;
        self.broker.metadata_sync.set_master_connection(None);
        self.last_master_consumer_offsets = None;
        self.pending_delay_offsets = None;
        self.topics_unknown_to_master.clear();
    }

    /// Waits for the next round. Meanwhile, copies topics immediately when the log contains a
    /// message of an unknown topic.
    async fn wait_next_round(&mut self, master: &str, until: Instant) {
        let broker = Arc::clone(&self.broker);
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(until) => return,
                () = broker.metadata_sync.sync_requested.notified() => {}
            }
            tokio::time::sleep(UNKNOWN_TOPICS_INTERVAL).await;
            if self.has_unknown_topics() && self.copy_unknown_topics(master).await.is_err() {
                self.forget_master();
                return;
            }
        }
    }

    /// Returns whether the log has unknown topics that the master should be asked for. First
    /// removes two kinds of topics from the set of unknown topics: those that this slave knows by
    /// now, and those that the master does not know either.
    fn has_unknown_topics(&self) -> bool {
        let table = self.broker.metadata.topics.table();
        let mut unknown = self.broker.metadata_sync.unknown_topics.lock();
        unknown.retain(|topic| {
            table.get(topic).is_none() && !self.topics_unknown_to_master.contains(topic)
        });
        !unknown.is_empty()
    }

    /// Copies the master's topic table. Called when the replicated commit log contains messages of
    /// topics that this slave does not know.
    ///
    /// The *state log* consists of the commit log's records of metadata changes. A slave is
    /// *attached* if it derives its metadata from these records. An attached slave copies nothing
    /// here, because the topics arrive through the state log.
    async fn copy_unknown_topics(&mut self, master: &str) -> Result<(), MetadataSyncError> {
        // Empty the set of unknown topics before asking the master, so that a topic that is added
        // during the request causes another request.
        let unknown_topics = std::mem::take(&mut *self.broker.metadata_sync.unknown_topics.lock());

        // Apply the newly replicated records of the state log, which may attach this slave.
        let state_log = Arc::clone(&self.broker.state_log);
        state_log.tick();
        if state_log.is_attached() {
            return Ok(());
        }

        let state_log_end = state_log.end_offset();
        self.check_master(master).await?;
        let topics = self.fetch_topics(master).await?;
        let no_groups = None;

        // Apply the fetched topics. This slave stays *detached*: it does not derive its tables from
        // the state log. If the state log has grown during the fetch, the call does nothing,
        // because the new records may be more recent than the fetched topics.
        state_log.detach_unless_grown(state_log_end, || self.copy_tables(topics, no_groups));

        // Topics that are still absent are unknown to the master too. Remember them, so that they
        // do not cause further requests.
        let table = self.broker.metadata.topics.table();
        let (copied_topics, absent_topics): (Vec<_>, Vec<_>) = unknown_topics
            .into_iter()
            .partition(|topic| table.get(topic).is_some());
        if !copied_topics.is_empty() {
            tracing::info!(
                topics = protocol::wording::and_list(&copied_topics),
                "found new topics in the log and copied them from the master"
            );
        }
        self.topics_unknown_to_master.extend(absent_topics);
        Ok(())
    }

    /// Checks that this slave may copy metadata from `master`. Returns the replication info of a
    /// RocketCluster master, or `None` for an Apache master.
    ///
    /// The master is rejected in three cases:
    ///
    /// - It belongs to another group.
    /// - Its log is unrelated to this slave's log: the two logs have nothing in common.
    /// - It has not yet decided its role. Such a broker may have lost its metadata, and must first
    ///   copy the metadata back from this slave.
    async fn check_master(
        &self,
        master: &str,
    ) -> Result<Option<PeerReplicationInfo>, MetadataSyncError> {
        let broker = &self.broker;
        let info = peer::fetch_peer_info(&self.client, master).await?;
        if let Some(info) = &info {
            info.check_group(broker, master)?;
        }
        if info.as_ref().is_some_and(PeerReplicationInfo::is_undecided) {
            return Err(MetadataSyncError::MasterUndecided {
                address: master.to_owned(),
            });
        }

        // With DLedger, Raft keeps the logs consistent, so they are never compared.
        if broker.node.settings.raw_config.enable_dleger_commit_log {
            return Ok(info);
        }

        // The replication client compares this slave's log with the master's in the background.
        // `is_master_log_unrelated` is `None` until that comparison has finished. Wait for the
        // comparison, unless this slave's log is empty. If no result arrives in time, assume that
        // the logs are related.
        let has_messages = broker.store.written_offset() > broker.store.min_phy_offset();
        let deadline = Instant::now() + COMPARISON_TIMEOUT;
        while has_messages
            && broker.ha_client.status().is_master_log_unrelated.is_none()
            && Instant::now() < deadline
        {
            tokio::time::sleep(COMPARISON_PAUSE).await;
        }

        match broker.ha_client.status().is_master_log_unrelated {
            Some(true) => Err(MetadataSyncError::UnrelatedLogs {
                address: master.to_owned(),
            }),
            _ => Ok(info),
        }
    }

    /// Runs one round of copying the metadata from `master`. `includes_tables` says whether to
    /// include the large tables that rarely change: users, topics, groups and request modes.
    async fn run_round(
        &mut self,
        master: &str,
        includes_tables: bool,
    ) -> Result<(), MetadataSyncError> {
        let state_log_end = self.broker.state_log.end_offset();

        // `master_info` is `None` if the master is an Apache broker.
        let master_info = self.check_master(master).await?;
        if includes_tables {
            self.topics_unknown_to_master.clear();
            self.copy_users(master).await?;
        }

        // The slave prefers to derive its metadata from the *state log*, the replicated records of
        // metadata changes. It polls the master instead if the master writes no state log, or if
        // this slave cannot use the state log.
        let state_source = match &master_info {
            Some(info) if info.logs_state() => self.follow_state_log(master, info).await?,
            _ => StateSource::Polling,
        };
        if state_source == StateSource::Polling {
            self.poll_state(master, state_log_end, includes_tables)
                .await?;
        }

        let broker = &self.broker;

        // While acting as master, this slave may have sent due messages to other broker groups. The
        // slave remembers the offsets of these *escaped* messages, so that the master does not
        // deliver the messages again. The master fetches and logs those offsets while it starts. So
        // the slave can forget the offsets once the master has started and the slave no longer acts
        // as master.
        let is_master_starting = master_info
            .as_ref()
            .is_some_and(PeerReplicationInfo::is_starting_master);
        if !broker.acting_master.is_acting() && !is_master_starting {
            EscapedMessageOffsets::forget(broker);
        }

        // Record that the master is reachable. When this connection closes, the master counts as
        // lost.
        let connection = self.client.connection(master).await;
        broker.metadata_sync.set_master_connection(connection.ok());
        broker.metadata_sync.record_sync(broker.node.clock.now_ms());

        // A new slave is in its *initial copy* until its log has first caught up with the master's.
        // End that phase once the log has reached the master's confirm offset.
        match master_info {
            Some(master_info) if !master_info.is_slave() => {
                self.end_initial_copy(master_info.confirm_offset).await;
            }

            // The broker at `master` still reports that it is a slave, so the initial copy
            // continues.
            Some(_) => {}

            // An Apache master reports no confirm offset, so one complete round is enough.
            None => broker.metadata_sync.set_initial_copy(false),
        }
        Ok(())
    }

    /// Marks the initial copy of the master's log as complete, once this slave's log has reached
    /// the master's confirm offset. The target is the first confirm offset that the master
    /// reported, not the latest one. Under load, the slave always lags slightly and would never
    /// reach the latest one.
    async fn end_initial_copy(&mut self, master_confirmed: u64) {
        if !self.broker.metadata_sync.is_initial_copy() {
            return;
        }
        let target = *self
            .initial_sync_end_phy_offset
            .get_or_insert(master_confirmed);
        if self.wait_to_catch_up(target).await {
            self.broker.state_log.tick();
            self.broker.metadata_sync.set_initial_copy(false);
            self.initial_sync_end_phy_offset = None;
        }
    }

    /// Waits up to [`CATCH_UP_TIMEOUT`] until this slave's log is visible up to `position`. Returns
    /// false on timeout.
    async fn wait_to_catch_up(&self, position: u64) -> bool {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while self.broker.store.confirm_offset() < position {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(COMPARISON_PAUSE).await;
        }
        true
    }

    /// Fetches the master's topics. Returns `None` if this slave already has the same version of
    /// the topic table.
    async fn fetch_topics(
        &self,
        master: &str,
    ) -> Result<Option<TopicConfigSerializeWrapper>, MetadataSyncError> {
        let local_version = *self.broker.metadata.topics.table().version();
        let admin = admin(&self.client);
        let table = admin
            .changed_topic_configs(master, Some(local_version))
            .await?;
        // Fail if any topic has an unsupported attribute. Skipping that topic would make this slave
        // look ready to replace its master, although its copy is incomplete.
        let mut topics = table.iter().flat_map(|t| t.topic_config_table.values());
        topics.try_for_each(check_attributes)?;
        Ok(table)
    }

    /// Fetches the master's subscription groups. Returns `None` if this slave already has the same
    /// version of the group table.
    async fn fetch_groups(
        &self,
        master: &str,
    ) -> Result<Option<SubscriptionGroupWrapper>, MetadataSyncError> {
        let local_version = self.broker.metadata.groups.data_version();
        let admin = admin(&self.client);
        let groups = admin
            .changed_subscription_groups(master, Some(local_version))
            .await;
        Ok(groups?)
    }

    fn copy_tables(
        &self,
        topics: Option<TopicConfigSerializeWrapper>,
        groups: Option<SubscriptionGroupWrapper>,
    ) {
        let metadata = &self.broker.metadata;
        if let Some(table) = topics {
            let version = table.data_version;
            let topics = table.topic_config_table;
            metadata.topics.sync_from_master(version, topics);
        }
        if let Some(groups) = groups {
            metadata.groups.sync_from_master(groups);
        }
    }

    async fn copy_users(&mut self, master: &str) -> Result<(), MetadataSyncError> {
        let local_version = self.broker.metadata.users.data_version();
        match fetch_users(&self.broker, &self.client, master, Some(local_version)).await? {
            UserSyncResponse::NothingToCopy => {}
            UserSyncResponse::Table(table) => self
                .broker
                .metadata
                .users
                .sync_from_master(local_version, table),
            UserSyncResponse::Withheld(reason) => {
                if !self.is_acl_user_sync_refused {
                    self.is_acl_user_sync_refused = true;
                    tracing::warn!(
                        master,
                        "users are not copied from the master: {reason}. Master and slaves need the same innerClientAuthenticationCredentials"
                    );
                }
                return Ok(());
            }
        }

        self.is_acl_user_sync_refused = false;
        Ok(())
    }

    /// Makes this slave derive its state (tables, offsets and delivery progress) from the
    /// replicated state log, instead of polling the master for that state. Then sends the master
    /// the offsets that consumers have committed to this slave. `master_info` is what the master
    /// has reported about itself.
    ///
    /// Returns where the slave gets its state from. The result is [`StateSource::Polling`] only if
    /// this slave's log contains no snapshot of the state. The result is `StateLog` in all other
    /// cases, even if this function postpones its work until the next call.
    async fn follow_state_log(
        &mut self,
        master: &str,
        master_info: &PeerReplicationInfo,
    ) -> Result<StateSource, MetadataSyncError> {
        let broker = Arc::clone(&self.broker);

        // Discard what was polled from the master earlier.
        self.last_master_consumer_offsets = None;
        self.pending_delay_offsets = None;

        // A starting master recovers state from its slaves, and has not yet written that state to
        // the state log. So postpone the work.
        if master_info.is_starting_master() {
            return Ok(StateSource::StateLog);
        }

        // There is nothing to do if this slave is already *attached* (derives its state from the
        // state log), and has no consumer offsets to send to the master.
        if broker.state_log.is_attached() && !broker.state_log.has_own_commits() {
            return Ok(StateSource::StateLog);
        }

        // Postpone the work if this slave's log does not catch up with the master's in time. The
        // missing records may hold the state that the master recovered from this slave. They may
        // also hold an offset reset, which invalidates an offset that was committed to this slave.
        if !self.wait_to_catch_up(master_info.confirm_offset).await {
            return Ok(StateSource::StateLog);
        }

        // Start deriving the state from the state log. That fails if the log has no snapshot.
        if !broker.state_log.attach() {
            return Ok(StateSource::Polling);
        }

        // `push_commits_to_master` also updates a table of the offsets that were polled from the
        // master. Nothing is polled here, so pass an empty table.
        let mut unused_master_offsets = ConsumerOffsetTable::new();
        push_commits_to_master(&broker, &self.client, master, &mut unused_master_offsets).await?;
        Ok(StateSource::StateLog)
    }

    /// Copies the master's *state* to this slave, using upstream's requests. The state consists of
    /// consumer offsets, delivery progress and metadata tables. Afterwards, sends the master the
    /// offsets that consumers have committed to this slave.
    ///
    /// A slave normally derives its state from the *state log*, the replicated records of state
    /// changes. This function is the fallback for a slave that cannot do so.
    ///
    /// `state_log_end` is where the state log ended before this round of copying began. If the
    /// state log has grown since, the fetched state is discarded, because the new records may be
    /// more recent.
    ///
    /// `includes_tables` says whether to include the tables that rarely change: topics, groups and
    /// request modes.
    async fn poll_state(
        &mut self,
        master: &str,
        state_log_end: i64,
        includes_tables: bool,
    ) -> Result<(), MetadataSyncError> {
        let broker = Arc::clone(&self.broker);

        // Fetch everything first, so that the state is applied in one step.
        let mut topics = None;
        let mut groups = None;
        if includes_tables {
            topics = self.fetch_topics(master).await?;
            groups = self.fetch_groups(master).await?;
        }
        let offsets = fetch_consumer_offsets(&self.client, master).await?.table;
        let delay_offsets = fetch_delay_offsets(&self.client, master).await?;
        let is_peer_master = true;
        let timers = fetch_timer_progress(&broker, &self.client, master, is_peer_master).await?;
        let request_modes = if includes_tables {
            fetch_request_modes(&self.client, master).await?
        } else {
            None
        };

        // Apply the fetched state, and stop deriving the state from the state log. If the state log
        // has grown, this call does neither.
        broker.state_log.detach_unless_grown(state_log_end, || {
            self.copy_tables(topics, groups);
            let metadata = &broker.metadata;
            metadata
                .offsets
                .sync_from_master(self.last_master_consumer_offsets.as_ref(), &offsets);
            self.last_master_consumer_offsets = Some(offsets.offset_table);
            self.copy_delays(delay_offsets);
            if let Some(timers) = timers {
                broker.timers.apply_peer_progress(timers);
            }
            if let Some(request_modes) = request_modes {
                metadata.request_modes.sync_from_master(request_modes);
            }
        });

        // Send the master the offsets that consumers have committed to this slave. That needs the
        // offset table that was last fetched from the master. The table is missing if this round
        // has discarded the fetched state and no earlier round has stored a table.
        match &mut self.last_master_consumer_offsets {
            Some(master_offsets) => {
                push_commits_to_master(&broker, &self.client, master, master_offsets).await
            }
            None => Ok(()),
        }
    }

    /// Applies the master's delay offsets, but only once this slave's log contains the messages
    /// that the offsets mark as delivered. Otherwise those messages would be lost if the master
    /// failed.
    ///
    /// `remote` holds the position that this slave's log must reach, and the master's delay
    /// offsets.
    fn copy_delays(&mut self, remote: Option<(u64, DelayOffsetSerializeWrapper)>) {
        let confirmed = self.broker.store.confirm_offset();
        let is_replicated = |delays: &(u64, _)| delays.0 <= confirmed;

        // Apply the offsets that an earlier round has postponed, if the log has caught up with
        // them.
        if let Some((_, body)) = self
            .pending_delay_offsets
            .take_if(|delays| is_replicated(delays))
        {
            self.broker.schedule.sync_from_master(body);
        }

        match remote {
            Some(remote) if is_replicated(&remote) => {
                self.pending_delay_offsets = None;
                self.broker.schedule.sync_from_master(remote.1);
            }
            // The offsets cannot be applied yet. If older offsets are already pending, keep those.
            // Under load this slave's log always lags slightly, so the newest offsets might never
            // become applicable.
            remote => self.pending_delay_offsets = self.pending_delay_offsets.take().or(remote),
        }
    }
}

/// Runs one round of metadata synchronization for a slave in a simulation.
#[cfg(test)]
pub(super) async fn step(node: &super::HaContext, master: &str) -> Result<(), MetadataSyncError> {
    let mut synchronizer = SlaveSynchronizer {
        client: node.client.clone(),
        ..SlaveSynchronizer::new(Arc::clone(&node.broker))
    };
    synchronizer.run_round(master, true).await
}

/// Sends the master the offsets that consumers committed to this slave while the master was
/// unreachable. Uses UPDATE_CONSUMER_OFFSET (15), as a consumer would.
///
/// An Apache master learns of these offsets only in this way. A RocketCluster master also fetches
/// them before it begins to serve.
///
/// `master_offsets` is the offset table that this slave last fetched from the master. When the
/// master accepts an offset, this function records the offset in `master_offsets`.
async fn push_commits_to_master(
    broker: &BrokerState,
    client: &RemotingClient,
    master: &str,
    master_offsets: &mut ConsumerOffsetTable,
) -> Result<(), MetadataSyncError> {
    // The master refuses offsets of unknown topics and groups, so skip such offsets. This slave
    // knows the same topics and groups as the master, because it copies them.
    let metadata = &broker.metadata;
    let mut commits = metadata.offsets.unsynced_commits();
    commits.retain(|commit| {
        metadata.groups.find(&commit.group).is_some()
            && metadata.topics.get(&commit.topic).is_some()
    });

    // If there are too many offsets, send a random selection. An offset that the master refuses
    // stays in the list, so with a fixed order, refused offsets could crowd out all others.
    if commits.len() > MAX_OWN_COMMITS {
        fastrand::shuffle(&mut commits);
        commits.truncate(MAX_OWN_COMMITS);
    }

    let state_log_position = broker.state_log.read_phy_offset().to_string();
    for commit in commits {
        let SlaveOffsetCommit {
            group,
            topic,
            queue_id,
            offset,
            replaced_master_offset,
        } = commit;

        // The last two fields are extensions for a RocketCluster master. `BASE_OFFSET` is the
        // offset that the master had when the consumer committed to this slave.
        // `STATE_LOG_POSITION` says how far this slave has read the replicated log of metadata
        // changes.
        let request = RemotingCommand::request(request_code::UPDATE_CONSUMER_OFFSET)
            .for_physical_queue()
            .with_ext("consumerGroup", &group)
            .with_ext("topic", &topic)
            .with_ext("queueId", queue_id.to_string())
            .with_ext("commitOffset", offset.to_string())
            .with_ext(BASE_OFFSET, replaced_master_offset.to_string())
            .with_ext(STATE_LOG_POSITION, &state_log_position);
        let response = client
            .invoke(master, request, CALL_TIMEOUT)
            .await
            .map_err(PeerBrokerRequestError::Invoke)?;

        if response.code == response_code::SUCCESS {
            tracing::info!(
                group,
                topic,
                queue_id,
                offset,
                "sent the master an offset that was committed to this slave"
            );
            // This slave later fetches the master's offset table again, and treats each difference
            // from `master_offsets` as a new commit to the master. So record the sent offset now.
            // Otherwise the sent offset would come back as a new commit, and would overwrite any
            // later commit to this slave.
            let queues = master_offsets
                .entry(format!("{topic}@{group}"))
                .or_default();
            queues.insert(queue_id, offset);
        } else {
            tracing::debug!(
                group,
                topic,
                code = response.code,
                "the master refused an offset"
            );
        }
    }
    Ok(())
}

/// The progress of a slave: how far consumers have read, and which waiting messages are delivered.
struct SlaveProgress {
    slave_address: String,
    offsets: Result<PeerConsumerOffsets, MetadataSyncError>,
    delay_offsets: Result<Option<(u64, DelayOffsetSerializeWrapper)>, MetadataSyncError>,
    timers: Result<Option<PeerBrokerTimerProgress>, MetadataSyncError>,
}

impl SlaveProgress {
    /// The progress of a slave whose delay offsets and timer progress were not fetched.
    fn with_only_offsets(
        slave: &str,
        offsets: Result<PeerConsumerOffsets, MetadataSyncError>,
    ) -> Self {
        Self {
            slave_address: slave.to_owned(),
            offsets,
            delay_offsets: Ok(None),
            timers: Ok(None),
        }
    }
}

/// Fetches the consumer offsets and the delivery progress of all `slaves` concurrently. If a slave
/// is unreachable or too slow, the `offsets` of its [`SlaveProgress`] hold the error.
async fn fetch_progress(
    broker: &Arc<BrokerState>,
    client: &RemotingClient,
    slaves: &[String],
) -> Vec<SlaveProgress> {
    let mut tasks = JoinSet::new();
    for slave in slaves {
        let broker = Arc::clone(broker);
        let client = client.clone();
        let slave_address = slave.clone();
        runtime::task::spawn_in(&mut tasks, async move {
            let fetch = fetch_slave_progress(&broker, &client, &slave_address);
            let result = tokio::time::timeout(OFFSETS_TIMEOUT, fetch).await;
            result.unwrap_or_else(|_| {
                SlaveProgress::with_only_offsets(&slave_address, Err(MetadataSyncError::Timeout))
            })
        });
    }

    let mut responses = Vec::new();
    while let Some(response) = tasks.join_next().await {
        responses.extend(response.ok());
    }
    responses
}

/// Fetches the *progress* of one slave: its consumer offsets, the offsets of its delay levels, and
/// the progress of its timer messages.
///
/// While the slave acted as master, it may have sent due messages to other broker groups. Such
/// messages have *escaped*. This function also marks them, so that this broker skips them.
async fn fetch_slave_progress(
    broker: &Arc<BrokerState>,
    client: &RemotingClient,
    slave: &str,
) -> SlaveProgress {
    let slave_info = match peer::fetch_peer_info(client, slave).await {
        Ok(slave_info) => slave_info,
        Err(error) => return SlaveProgress::with_only_offsets(slave, Err(error.into())),
    };
    if let Some(info) = &slave_info {
        info.escaped.apply(broker);
    }

    let offsets = fetch_consumer_offsets(client, slave).await;
    if broker.state_log.is_attached() && slave_info.is_some_and(|info| info.logs_state()) {
        // This broker and the slave both derive their state from the replicated state log. A slave
        // that begins to act as master stops deriving its state in this way, so this slave cannot
        // have acted as master. Its delay offsets and timer progress are therefore no newer than
        // the log, and need not be fetched.
        return SlaveProgress::with_only_offsets(slave, offsets);
    }

    let is_peer_master = false;
    let timers = fetch_timer_progress(broker, client, slave, is_peer_master).await;
    let delay_offsets = fetch_delay_offsets(client, slave).await;
    SlaveProgress {
        slave_address: slave.to_owned(),
        offsets,
        delay_offsets,
        timers,
    }
}

/// Copies the slaves' progress to this master before it begins to serve: the consumer offsets, the
/// offsets of the delay levels, and the progress of timer messages.
///
/// A slave that does not answer in time is skipped. Such a slave sends its consumer offsets later,
/// when it follows this master again.
pub(crate) async fn recover_offsets(
    broker: &Arc<BrokerState>,
    client: &RemotingClient,
    slaves: &[String],
) {
    // Bring this broker's state up to date with the state log, before the slaves' progress is
    // merged into that state.
    broker.state_log.tick();

    let mut slave_offsets = Vec::new();
    for response in fetch_progress(broker, client, slaves).await {
        let SlaveProgress {
            slave_address: slave,
            offsets,
            delay_offsets,
            timers,
        } = response;
        match timers {
            Ok(Some(timers)) => broker.timers.apply_peer_progress(timers),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(slave, %error, "a slave did not return its timer checkpoint")
            }
        }

        match offsets {
            Ok(offsets) => slave_offsets.push(offsets),
            Err(error) => tracing::warn!(
                slave,
                %error,
                "a slave did not return its consumer offsets; serving without them"
            ),
        }

        match delay_offsets {
            Ok(Some((_, delays))) => broker.schedule.recover_from_slave(delays),
            Ok(None) => {}
            Err(error) => tracing::warn!(
                slave,
                %error,
                "a slave did not return the offsets of its delay levels"
            ),
        }
    }

    if !slave_offsets.is_empty() {
        merge_offsets(broker, slave_offsets);
        broker
            .metadata
            .offsets
            .persist(&broker.metadata.config_writer);
    }
}

/// Merges the consumer offsets of slaves into this master's.
///
/// One offset is special: the offset up to which the transaction check has processed the half
/// message queue. A slave advances this offset only after it has forwarded the open half messages
/// to another master. So if a slave's offset is higher than this master's, the half messages
/// between the two offsets are recorded as escaped, which means forwarded.
///
/// If a slave has missed a deletion or an offset reset, only its transaction check offset is used.
/// That slave sends its other consumer offsets once it has caught up.
fn merge_offsets(broker: &BrokerState, slaves: Vec<PeerConsumerOffsets>) {
    // If a slave's offsets are stale, keep only its offset in the half message queue.
    let half_key = format!("{TRANS_HALF_TOPIC}@{TRANSACTION_GROUP}");
    let usable_offsets = |mut slave: PeerConsumerOffsets| {
        let position = slave.state_log_position;
        if position.is_some_and(|position| broker.state_log.is_stale(position)) {
            slave.table.offset_table.retain(|key, _| *key == half_key);
        }
        slave.table
    };
    let tables: Vec<_> = slaves.into_iter().map(usable_offsets).collect();

    // Merge the tables. If that advances the offset of the half message queue, a slave has
    // forwarded the half messages in between.
    let offsets = &broker.metadata.offsets;
    let half_offset = || offsets.query(TRANSACTION_GROUP, TRANS_HALF_TOPIC, 0);
    let old_offset = half_offset().unwrap_or(0);
    offsets.recover_from_slaves(&tables, broker.state_log.is_attached());
    let new_offset = half_offset().unwrap_or(0);
    if new_offset > old_offset {
        broker.half_messages.record_escaped(old_offset..new_offset);
    }
}

/// Copies the progress of the other slaves, before this slave starts acting as master. The
/// *progress* consists of the consumer offsets, the offsets of the delay levels, and the progress
/// of timer messages. Another slave may have acted as master earlier, and the messages that it
/// delivered must not be delivered again.
pub(crate) async fn merge_slave_progress(
    broker: &Arc<BrokerState>,
    client: &RemotingClient,
    slaves: &[String],
) {
    // From now on, this slave delivers messages without recording that in the state log (the
    // replicated log of changes to the broker's state). So stop deriving the state from that log.
    broker.state_log.detach();

    // Keep only the slaves whose commit log has not diverged from this slave's, because in a
    // diverged log the same offsets refer to other messages. An Apache slave's log cannot be
    // compared, and such a slave is kept. Each future yields the address of its slave if that slave
    // is kept.
    let comparisons = slaves.iter().map(|slave| async move {
        match compare_with_slave(broker, client, slave).await {
            Ok(SlaveLogComparison::Apache | SlaveLogComparison::Matching(_)) => Some(slave.clone()),
            Ok(SlaveLogComparison::Diverged) => None,
            Ok(SlaveLogComparison::Unknown(error)) | Err(error) => {
                tracing::warn!(slave, %error, "acting without the progress of another slave");
                None
            }
        }
    });
    let matching_slaves = Vec::from_iter(join_all(comparisons).await.into_iter().flatten());

    for response in fetch_progress(broker, client, &matching_slaves).await {
        if let Ok(Some(timers)) = response.timers {
            broker.timers.apply_peer_progress(timers);
        }
        if let Ok(Some((_, delays))) = response.delay_offsets {
            broker.schedule.recover_from_slave(delays);
        }
        if let Ok(offsets) = response.offsets {
            merge_slave_commits(broker, offsets.table);
        }
    }
}

/// Applies the offsets that consumers have committed directly to another slave, if they are ahead
/// of this slave's offsets. The other slave's remaining offsets are ignored, because they cannot be
/// newer than this slave's.
fn merge_slave_commits(broker: &BrokerState, peer_offsets: ConsumerOffsetSerializeWrapper) {
    let local_offsets = &broker.metadata.offsets;
    for (key, queues) in peer_offsets.slave_commit_table.unwrap_or_default() {
        let Some((topic, group)) = split_key(&key) else {
            continue;
        };

        for queue_id in queues.keys() {
            let peer_offset = peer_offsets
                .offset_table
                .get(&key)
                .and_then(|offsets| offsets.get(queue_id));
            let local_offset = local_offsets.query(group, topic, *queue_id);
            if let Some(&peer_offset) = peer_offset
                && local_offset.is_none_or(|offset| offset < peer_offset)
            {
                local_offsets.commit(group, topic, *queue_id, peer_offset);
            }
        }
    }
}

/// Copies the metadata of a slave back to this master, which may have lost its own. The metadata is
/// on disk when this function returns. `is_volume_lost` says whether this master's volume was lost.
///
/// This master has already copied the slave's commit log. That log includes the *state log*, the
/// records of metadata changes. A broker is *attached* if it derives its metadata from those
/// records. If this master is attached, its topics, groups and request modes come from the state
/// log. Otherwise they are recovered from the slave's tables.
pub(super) async fn recover_metadata(
    broker: &Arc<BrokerState>,
    client: &RemotingClient,
    (slave, slave_info): (&str, &PeerReplicationInfo),
    is_volume_lost: bool,
) -> Result<(), MetadataSyncError> {
    let state_log = &broker.state_log;
    let metadata = &broker.metadata;

    let offsets = fetch_consumer_offsets(client, slave).await?;
    let delay_offsets = fetch_delay_offsets(client, slave).await?;
    let request_modes = fetch_request_modes(client, slave).await?;

    recover_users(broker, client, slave).await?;

    // Apply the records of the copied state log.
    state_log.tick();

    // A broker is *attached* if it derives its metadata from the state log. If the slave is not
    // attached, its tables are newer than the state log. So a master that has lost its volume
    // detaches too, which makes the code below copy the slave's tables.
    let is_slave_attached = slave_info.logs_state();
    if is_volume_lost && !is_slave_attached {
        state_log.detach();
    }

    // Without the state log, take the topics and the groups from the slave's tables.
    if !state_log.is_attached() {
        let topics = admin(client).topic_configs(slave).await?;
        let groups = admin(client).subscription_groups(slave).await?;
        metadata.topics.recover_from_slave(
            topics.data_version,
            topics.topic_config_table,
            is_volume_lost,
        );
        metadata.groups.recover_from_slave(groups, is_volume_lost);
    }

    merge_offsets(broker, vec![offsets]);

    // Copy the slave's progress in delivering delayed messages and timer messages, unless both
    // brokers are attached. An attached slave has not acted as master, so it has made no progress
    // beyond the state log. Copying its progress could even do harm, because the progress may refer
    // to records that the slave has truncated.
    let is_progress_in_state_log = state_log.is_attached() && is_slave_attached;
    if !is_progress_in_state_log {
        if let Some((_, delay_offsets)) = delay_offsets {
            broker.schedule.recover_from_slave(delay_offsets);
        }
        let is_peer_master = false;
        if let Some(timers) = fetch_timer_progress(broker, client, slave, is_peer_master).await? {
            broker.timers.apply_peer_progress(timers);
        }
    }

    // Copy the slave's request modes only if this master has lost its volume, and with it its own
    // request modes. An attached master needs no copy, because it gets them from the state log.
    if let Some(request_modes) = request_modes
        && is_volume_lost
        && !broker.state_log.is_attached()
    {
        broker
            .metadata
            .request_modes
            .sync_from_master(request_modes);
    }

    // Save the result. `flush` returns whether all tables were written.
    broker
        .metadata
        .offsets
        .persist(&broker.metadata.config_writer);
    let task_broker = Arc::clone(broker);
    let flush_result =
        runtime::task::spawn_blocking(move || task_broker.metadata.config_writer.flush()).await;
    match flush_result {
        Ok(true) => Ok(()),
        _ => Err(MetadataSyncError::NotSaved),
    }
}

/// Copies the users of the slave at the address `slave` back to this master, if the slave's table
/// is newer. If the slave withholds its users, only logs a warning.
async fn recover_users(
    broker: &BrokerState,
    client: &RemotingClient,
    slave: &str,
) -> Result<(), MetadataSyncError> {
    let local_version = None;
    match fetch_users(broker, client, slave, local_version).await? {
        UserSyncResponse::Table(users) => {
            broker.metadata.users.replace_if_newer(users);
        }
        UserSyncResponse::NothingToCopy => {}
        UserSyncResponse::Withheld(reason) => {
            tracing::warn!(slave, "users are not copied back from the slave: {reason}");
        }
    }
    Ok(())
}

fn admin(client: &RemotingClient) -> AdminClient {
    AdminClient::new(client.clone(), "").with_timeout(CALL_TIMEOUT)
}

/// The consumer offsets of another broker of the group.
struct PeerConsumerOffsets {
    table: ConsumerOffsetSerializeWrapper,
    /// How far that broker has read the state log, if it has reported this. See
    /// [`STATE_LOG_POSITION`].
    state_log_position: Option<u64>,
}

/// Fetches all consumer offsets of another broker, page by page.
///
/// If more pages follow, a response names the last key of its page in `OFFSETS_AFTER_FIELD`. That
/// key is the *cursor*: the next request continues after it. An Apache broker returns everything in
/// one response.
async fn fetch_consumer_offsets(
    client: &RemotingClient,
    address: &str,
) -> Result<PeerConsumerOffsets, MetadataSyncError> {
    let mut offsets = ConsumerOffsetSerializeWrapper::default();
    let mut state_log_position = None;
    let mut cursor = String::new();

    loop {
        let request = RemotingCommand::request(request_code::GET_ALL_CONSUMER_OFFSET)
            .with_ext(OFFSETS_AFTER_FIELD, cursor.as_str());
        let response = peer::call(client, address, request, CALL_TIMEOUT).await?;
        let page: ConsumerOffsetSerializeWrapper = decode_body(&response)?;

        // The table may change between pages. Keep the data version and the state log position of
        // the first page, because all later pages are at least as recent. The position says how far
        // the other broker has read the replicated log of metadata changes.
        offsets.data_version = offsets.data_version.or(page.data_version);
        let page_log_position =
            peer::parse_number(STATE_LOG_POSITION, response.ext(STATE_LOG_POSITION))?;
        state_log_position = state_log_position.or(page_log_position);
        offsets.offset_table.extend(page.offset_table);
        if let Some(commits) = page.slave_commit_table {
            offsets
                .slave_commit_table
                .get_or_insert_default()
                .extend(commits);
        }

        // Continue only if the cursor advances, so that a faulty peer cannot cause an endless loop.
        match response.ext(OFFSETS_AFTER_FIELD) {
            Some(last_key) if *last_key > *cursor => cursor = last_key.to_owned(),
            _ => {
                return Ok(PeerConsumerOffsets {
                    table: offsets,
                    state_log_position,
                });
            }
        }
    }
}

/// Fetches the delay offsets of another broker, with its [`DELIVERED_BELOW`] position. Returns
/// `None` if that broker has no delay offsets.
async fn fetch_delay_offsets(
    client: &RemotingClient,
    address: &str,
) -> Result<Option<(u64, DelayOffsetSerializeWrapper)>, MetadataSyncError> {
    let request =
        RemotingCommand::request(request_code::GET_ALL_DELAY_OFFSET).with_ext(DELIVERED_BELOW, "");
    let response = peer::call(client, address, request, CALL_TIMEOUT).await?;
    // The response may be empty if the master has never delayed a message.
    if response.body.is_empty() {
        return Ok(None);
    }
    // An Apache broker does not send this field. Use position 0 then, so that its offsets are
    // applied at once.
    let delivered_below = peer::parse_number(DELIVERED_BELOW, response.ext(DELIVERED_BELOW))?;
    Ok(Some((
        delivered_below.unwrap_or(0),
        decode_body(&response)?,
    )))
}

/// Asks a broker for the progress of timer messages (request 60). `is_master` says whether that
/// broker is the master. Returns `None` if the broker has no timers, because it runs RocketMQ 4.9
/// or has timers switched off.
async fn fetch_timer_progress(
    broker: &BrokerState,
    client: &RemotingClient,
    address: &str,
    is_master: bool,
) -> Result<Option<PeerBrokerTimerProgress>, MetadataSyncError> {
    let request = RemotingCommand::request(request_code::GET_TIMER_CHECK_POINT);
    let response =
        peer::call_optional(client, address, request, CALL_TIMEOUT, FEATURE_ABSENT_CODES).await?;
    let decode = |response: RemotingCommand| {
        PeerBrokerTimerProgress::decode(&response.body, broker.store.written_offset(), is_master)
            .ok_or(MetadataSyncError::TruncatedTimerCheckpoint)
    };
    response.map(decode).transpose()
}

/// What a broker answers when it is asked for its users.
enum UserSyncResponse {
    /// There are no users to copy. Either the users have not changed, or this broker has no
    /// credentials for the request, or the other broker is an Apache broker.
    NothingToCopy,
    Table(AclUserTableSnapshot),
    /// The other broker refuses to share its users, for this reason.
    Withheld(String),
}

/// Fetches the users of the broker at `address`, page by page. The users include passwords, so the
/// request needs the credentials of a super user.
///
/// `local_version` is the version of this broker's user table. If the other broker has the same
/// version, it responds with an empty body. Pass `None` to fetch the users in any case.
///
/// If more pages follow, a response names the last user of its page in [`USERS_AFTER`]. That name
/// is the *cursor*: the next request continues after it.
async fn fetch_users(
    broker: &BrokerState,
    client: &RemotingClient,
    address: &str,
    local_version: Option<DataVersion>,
) -> Result<UserSyncResponse, MetadataSyncError> {
    if broker.node.settings.inner_client_credentials.is_none() {
        return Ok(UserSyncResponse::NothingToCopy);
    }

    let version_json = local_version.and_then(|version| serde_json::to_string(&version).ok());
    let mut table = AclUserTableSnapshot::default();
    let mut cursor = String::new();

    loop {
        let request = RemotingCommand::request(ALL_USERS)
            .with_ext(KNOWN_VERSION, version_json.as_deref().unwrap_or_default())
            .with_ext(USERS_AFTER, cursor.as_str());
        let response = client
            .invoke(address, request, CALL_TIMEOUT)
            .await
            .map_err(PeerBrokerRequestError::Invoke)?;
        match response.code {
            response_code::SUCCESS if response.body.is_empty() => {
                return Ok(UserSyncResponse::NothingToCopy);
            }
            response_code::SUCCESS => {}
            // An Apache broker does not share its users.
            response_code::REQUEST_CODE_NOT_SUPPORTED => {
                return Ok(UserSyncResponse::NothingToCopy);
            }
            // A busy broker may answer later, so report an error and let the caller try again.
            response_code::SYSTEM_BUSY => {
                return Err(PeerBrokerRequestError::refused(address, ALL_USERS, response).into());
            }

            // Any other code means that the broker refuses to share its users.
            _ => {
                return Ok(UserSyncResponse::Withheld(
                    response.remark.unwrap_or_default(),
                ));
            }
        }

        // All pages must come from the same version of the table.
        let page: AclUserTableSnapshot = decode_body(&response)?;
        let is_first_page = cursor.is_empty();
        if !is_first_page && page.data_version != table.data_version {
            return Err(MetadataSyncError::UsersChanged);
        }
        table.data_version = page.data_version;
        table.users.extend(page.users);

        // Continue only if the cursor advances, so that a faulty peer cannot cause an endless loop.
        match response.ext(USERS_AFTER) {
            Some(last_name) if *last_name > *cursor => cursor = last_name.to_owned(),
            _ => return Ok(UserSyncResponse::Table(table)),
        }
    }
}

/// Asks a broker for its message request modes (402). A 4.9 broker does not know this request.
async fn fetch_request_modes(
    client: &RemotingClient,
    address: &str,
) -> Result<Option<MessageRequestModeSerializeWrapper>, MetadataSyncError> {
    let request = RemotingCommand::request(request_code::GET_ALL_MESSAGE_REQUEST_MODE);
    match peer::call_optional(client, address, request, CALL_TIMEOUT, FEATURE_ABSENT_CODES).await? {
        Some(response) if !response.body.is_empty() => decode_body(&response).map(Some),
        _ => Ok(None),
    }
}

fn decode_body<T: serde::de::DeserializeOwned>(
    response: &RemotingCommand,
) -> Result<T, MetadataSyncError> {
    Ok(json::from_slice(&response.body).map_err(PeerBrokerRequestError::Body)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::ha::peer::tests::client_with_response;

    #[tokio::test]
    async fn a_busy_response_is_not_mistaken_for_missing_request_modes() {
        for code in [
            response_code::REQUEST_CODE_NOT_SUPPORTED,
            response_code::SYSTEM_ERROR,
        ] {
            let client = client_with_response(RemotingCommand::response(code));
            let modes = fetch_request_modes(&client, "peer").await;
            assert!(matches!(modes, Ok(None)));
        }
        let busy = client_with_response(RemotingCommand::response(response_code::SYSTEM_BUSY));
        assert!(fetch_request_modes(&busy, "peer").await.is_err());
    }
}

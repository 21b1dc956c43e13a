//! Controller mode: name servers elect the master of this group (`docs/adr/0010-failover.md`).
//!
//! [`controller::member`] makes the decisions for this broker as a member of its group. This module
//! sends the member's heartbeats and saves the member's files. It also applies the member's
//! decisions to the store, to the responses that wait for replication, and to the broker's role.
//! The tasks in [`super::elected`] replicate the log as master or as slave. All of this runs on the
//! replication thread.

mod files;
mod heartbeat;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::leadership::Leadership;
use broker_core::node::role::{MasterAddress, ReplicaRole};
use broker_core::replication::election::{ControllerModeState, is_synchronous, required_replicas};
use controller::HEARTBEAT_INTERVAL;
use controller::in_sync::{MasterWatermarks, SyncStateSetTracker};
use controller::member::{AssignedReplicaRole, ReplicaStateMachine};
use protocol::controller::{ReplicaActivityInEpoch, ReplicaAddresses, ReplicaHeartbeat};
use remoting::{LogThrottle, RemotingClient};
use runtime::descriptors::retry_on_shortage;
use runtime::sync::{Mutex, MutexGuard};
use runtime::task::spawn_blocking;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use self::files::PersistedMemberState;
pub(crate) use self::files::ReplicaStateFiles;

/// Runs the heartbeats and the persistence of one member of a group in controller mode.
pub(crate) struct FailoverService {
    broker: Arc<BrokerState>,
    replica_state: Arc<ControllerModeState>,
    controller_addresses: Vec<String>,
    client: RemotingClient,
    /// The member's state files. The lock is held during I/O, so only threads that may block wait
    /// for it.
    files: Arc<Mutex<ReplicaStateFiles>>,
    /// The last published [`ReplicaStateMachine::assignment`].
    pub(super) assignment: watch::Sender<AssignedReplicaRole>,
    /// Notified after each call of [`Self::publish_member_state`]. That method is called after
    /// heartbeats and after reports from slaves.
    pub(super) state_refreshed: Notify,
    /// Set while this member is unfit to lead and no other member is expected to take over.
    is_unfit_without_successor: AtomicBool,
    heartbeat_requested: Notify,
}

impl FailoverService {
    /// Creates the failover service for controller mode. In that mode, a controller elects the
    /// master among the *members* (brokers) of a broker group. The service starts from the state
    /// that this member has saved in its state files. From now on, the store rejects appends until
    /// this member is elected.
    ///
    /// If controller mode is disabled, removes the state files and returns `None`.
    pub(crate) fn prepare(broker: &Arc<BrokerState>) -> io::Result<Option<Self>> {
        let node = &broker.node;
        let config = &broker.node.settings.raw_config;
        let mut files = ReplicaStateFiles::new(&node.settings, broker.store.disk());
        if !config.enable_controller_mode {
            return files.remove().map(|()| None);
        }

        let saved_state = files.load(&broker.store)?;
        broker.store.require_leadership_for_appends();

        // `identity` holds the fields that are the same in every heartbeat to the controller.
        // `session` is a random number that tells this run of the process from earlier runs.
        //
        // A saved id of 0 means that the member has no id yet. The member then proposes its
        // configured `brokerId` to the controller.
        let identity = ReplicaHeartbeat {
            cluster: config.broker_cluster_name.clone(),
            broker_name: config.broker_name.clone(),
            id: match saved_state.id {
                0 => u64::try_from(config.broker_id).unwrap_or(0),
                saved_id => saved_id,
            },
            session: new_session(),
            election_timeout: node.settings.election_timeout,
            addresses: ReplicaAddresses {
                for_clients: node.address(),
                for_brokers: node.address_for_brokers(),
                replication: node.ha_address(),
                pod: broker_core::node::settings::own_pod().unwrap_or_default(),
            },
            ..ReplicaHeartbeat::default()
        };

        let state_machine =
            ReplicaStateMachine::new(identity, saved_state.state, saved_state.epochs);
        let replica_state = broker
            .controller_mode_state
            .get_or_init(|| Arc::new(ControllerModeState::new(state_machine)));
        Ok(Some(Self {
            broker: Arc::clone(broker),
            replica_state: Arc::clone(replica_state),
            controller_addresses: node.settings.controller_addresses(),
            client: node.client(),
            files: Arc::new(Mutex::new(files)),
            assignment: watch::Sender::default(),
            state_refreshed: Notify::new(),
            is_unfit_without_successor: AtomicBool::new(false),
            heartbeat_requested: Notify::new(),
        }))
    }

    pub(super) fn election(&self) -> &ControllerModeState {
        &self.replica_state
    }

    pub(super) fn member(&self) -> MutexGuard<'_, ReplicaStateMachine> {
        self.replica_state.replica()
    }

    pub(super) fn now(&self) -> Duration {
        self.broker.node.clock.monotonic()
    }

    /// Sends heartbeats and periodically saves the member's state, until the broker stops.
    pub(super) async fn run(&self) {
        let save = async {
            let mut log_throttle = LogThrottle::default();
            loop {
                if let Err(reason) = self.save().await
                    && log_throttle.record_failure(Instant::now(), &reason.to_string())
                {
                    tracing::warn!(%reason, "cannot save the state of this member");
                }
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        tokio::join!(heartbeat::run(self), heartbeat::ask_peers(self), save);
    }

    /// Sends the next heartbeat without waiting for its interval.
    pub(super) fn report_now(&self) {
        self.heartbeat_requested.notify_one();
    }

    /// Gives up this member's role as master of `epoch`, and returns whether it did so. The member
    /// stays master if an electable member still lacks a part of the written log.
    pub(super) fn resign(&self, epoch: u64) -> bool {
        // Give up the master's lease first, because a master without a lease acknowledges no send.
        // The call of `resign` below checks that the slaves have the written log, and a message
        // that is written after that check must not be acknowledged.
        self.broker.replicas.set_watermarks(0, None, true);
        let has_resigned = self
            .member()
            .resign(epoch, self.broker.store.written_offset());
        self.publish_member_state();
        if has_resigned {
            self.report_now();
        }
        has_resigned
    }

    /// On a slave: applies the confirm offset that the master of `epoch` has sent. Once the master
    /// has confirmed everything that is visible in this broker's log, this broker begins to serve
    /// as a slave.
    pub(super) fn apply_master_confirm_offset(&self, epoch: u64, confirm: u64) {
        let store = &self.broker.store;
        let role = &self.broker.node.role;
        store.advance_confirm(confirm);

        let mut member = self.member();
        member.apply_master_confirm_offset(epoch, confirm, store.written_offset());

        // When a broker starts, its whole log is visible to consumers, even an unconfirmed part at
        // the end. So the broker begins to serve as a slave only once the master has confirmed the
        // whole visible log.
        let is_following = role.role() == ReplicaRole::Slave && role.current().term == epoch;
        if !is_following && store.confirm_offset() <= confirm {
            let id = i64::try_from(member.id()).unwrap_or(i64::MAX);
            Leadership::of(&self.broker).follow(id, epoch, None);
        }
    }

    /// Saves the member's current state, and waits until it is on disk.
    pub(super) async fn save(&self) -> io::Result<()> {
        let is_saved = |files: MutexGuard<'_, ReplicaStateFiles>| {
            files.is_saved(&PersistedMemberState::of(&self.member()))
        };
        if self.files.try_lock().is_some_and(is_saved) {
            return Ok(());
        }

        let files = Arc::clone(&self.files);
        let replica_state = Arc::clone(&self.replica_state);
        spawn_blocking(move || Self::save_blocking(&files, &replica_state)).await?
    }

    /// Whether this member would still report the same log id after a restart.
    pub(super) async fn is_log_id_saved(&self) -> bool {
        let files = Arc::clone(&self.files);
        let saved = spawn_blocking(move || files.lock().saved_log_id()).await;
        saved.is_ok_and(|log_id| log_id == self.member().stored().log_id)
    }

    fn save_blocking(
        files: &Mutex<ReplicaStateFiles>,
        replica_state: &ControllerModeState,
    ) -> io::Result<()> {
        let mut files = files.lock();
        let content = PersistedMemberState::of(&replica_state.replica());
        files.save(&content)
    }

    /// Marks this member as untrusted and saves the mark. Call this before a truncation that may
    /// remove confirmed messages, so that this member is not elected until it has copied those
    /// messages again.
    pub(super) async fn mark_log_untrusted(&self) -> io::Result<()> {
        self.member().distrust();
        self.broker.metadata_sync.set_initial_copy(true);
        self.report_now();
        self.save().await
    }

    /// If this member is a slave, marks it as untrusted. Call this when replication has stopped
    /// permanently. Blocks.
    ///
    /// The master continues without this slave. The controller may never learn that the slave has
    /// fallen behind, or may forget it if the name servers lose their volumes. So the slave itself
    /// records that it must catch up before it can be elected.
    pub(super) fn distrust_if_slave(&self) {
        if self.member().last_report().activity != ReplicaActivityInEpoch::Following {
            return;
        }
        self.member().distrust();
        if let Err(error) = Self::save_blocking(&self.files, &self.replica_state) {
            tracing::warn!(%error, "cannot save the state of this member");
        }
    }

    /// Keeps a copy of a part of the log that is about to be truncated, if the disk has room.
    pub(super) async fn save_copy_before_truncation(&self, range: Range<u64>) {
        let broker = Arc::clone(&self.broker);
        let at = range.start;
        let bytes = range.end - range.start;

        let copy_task = spawn_blocking(move || {
            let root = &broker.node.settings.store_root;
            retry_on_shortage(|| files::keep_truncated(&broker.store, root, range.clone()))
        });

        let message = "cutting off the end of the log, which the new master does not have";
        match copy_task.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(copy) => tracing::info!(at, bytes, copy = %copy.display(), "{message}"),
            Err(error) => tracing::warn!(at, bytes, %error, "{message}, without a copy"),
        }
    }

    /// Publishes this member's current state to the rest of the broker: its assigned role, the
    /// replication watermarks if it is master, and the master's address if it is a slave. A master
    /// also reviews which slaves belong in the in-sync set.
    pub(super) fn publish_member_state(&self) {
        let now = self.now();
        let (assignment, activity) = {
            let member = self.member();
            (member.assignment(), member.last_report().activity)
        };

        self.refresh_watermarks(&assignment, now);

        // Only a slave publishes a master's address. The address is left empty if the master is
        // *lost*, which means that it refuses connections or is silent. While the address is empty,
        // the requests that this slave would forward wait for a new master.
        let is_master_lost = matches!(
            activity,
            ReplicaActivityInEpoch::MasterRefused | ReplicaActivityInEpoch::MasterSilent
        );
        let master = match &assignment {
            AssignedReplicaRole::Follow(_, master) if !is_master_lost => MasterAddress {
                address: Some(master.for_brokers.clone()),
                ha_address: Some(master.replication.clone()),
            },
            _ => MasterAddress::default(),
        };
        Leadership::of(&self.broker).update_master(|current| *current = master);

        self.assignment.send_if_modified(|current| {
            let is_new = *current != assignment;
            *current = assignment;
            is_new
        });
        self.state_refreshed.notify_waiters();
    }

    /// Publishes the replication watermarks for the role `assignment`. A master first reviews its
    /// in-sync set, and sends any proposed change to the controller at once.
    fn refresh_watermarks(&self, assignment: &AssignedReplicaRole, now: Duration) {
        let store = &self.broker.store;
        let review = |slaves: &mut SyncStateSetTracker| {
            slaves.review(now, || store.cap_confirm_at_log_end())
        };

        if let AssignedReplicaRole::Lead(epoch) = *assignment
            && let Some((has_new_proposal, _watermarks)) = self.update_slave_tracker(epoch, review)
        {
            if has_new_proposal {
                self.report_now();
            }
            return;
        }

        // This member is not master, so it must not acknowledge any send. Ensure this by publishing
        // neither a replicated position nor a lease.
        let replicated_position = 0;
        let lease_until = None;
        let has_enough_in_sync = true;
        self.broker
            .replicas
            .set_watermarks(replicated_position, lease_until, has_enough_in_sync);
    }

    /// Applies `change` to the tracker of the slaves' progress, if this member is the master of
    /// `epoch`. From that progress, the tracker computes the *watermarks*: the log positions up to
    /// which consumers may read and sends may be acknowledged. This function then publishes the
    /// watermarks, and acknowledges the sends that they cover.
    ///
    /// Returns the result of `change` and the new watermarks, or `None` if the epoch has ended.
    pub(super) fn update_slave_tracker<T>(
        &self,
        epoch: u64,
        change: impl FnOnce(&mut SyncStateSetTracker) -> T,
    ) -> Option<(T, MasterWatermarks)> {
        let BrokerState {
            node,
            store,
            replicas,
            pending_send_acks: acks,
            ..
        } = &*self.broker;
        let config = node.config();

        let (result, watermarks) = {
            let mut member = self.member();
            let tracker = member.tracker(epoch)?;
            let result = change(tracker);
            let mut watermarks = tracker.update_watermarks(required_replicas(&config));

            // The master's *lease* is the time during which no other master can be elected. A
            // master is *isolated* if it has lost contact with a slave, and its lease ended more
            // than an election timeout ago. An isolated master may already have been replaced, so
            // it must reject sends, like a master with too few in-sync replicas.
            watermarks.has_enough_in_sync_replicas &= !member.is_isolated(self.now());
            (result, watermarks)
        };

        // Until its lease ends, an asynchronous master may acknowledge messages before its slaves
        // have them. With a `lease_until` of `None`, every send waits for the slaves.
        let may_use_lease = watermarks.has_enough_in_sync_replicas && !is_synchronous(&config);
        let lease_until = if may_use_lease {
            watermarks.master_lease_until
        } else {
            None
        };
        replicas.set_watermarks(
            watermarks.min_replicas_acked_offset,
            lease_until,
            watermarks.has_enough_in_sync_replicas,
        );

        // Let consumers read up to the confirm offset, and acknowledge the waiting sends that are
        // now covered. Do not write the log here: if the disk hangs, this thread must stay free to
        // hand over the master role.
        store.advance_confirm_without_writing(watermarks.confirm_offset);
        acks.release_replicated(&store.watermarks(), replicas.replicated_position());
        Some((result, watermarks))
    }

    /// The confirm offset that the master of this epoch sends to its slaves; `None` if the epoch
    /// has ended.
    pub(super) fn confirm_offset_for_slaves(&self, epoch: u64) -> Option<u64> {
        let confirm = self
            .member()
            .tracker(epoch)?
            .update_watermarks(1)
            .confirm_offset;
        Some(confirm.min(self.broker.store.written_offset()))
    }

    /// On a master: whether an election could lose acknowledged messages that lie before the log
    /// position `end`. That is possible only on an asynchronous master, and only if an electable
    /// member lacks some of those messages.
    pub(super) fn election_could_lose_messages(&self, end: u64) -> bool {
        let config = self.broker.node.config();
        let mut member = self.member();
        let epoch = member.leading_epoch();
        !is_synchronous(&config) && epoch.is_some_and(|epoch| !member.is_replicated(epoch, end))
    }

    /// On a stopping master: whether the controller may still name a successor. A slave that is
    /// about to join the in-sync set counts as a candidate.
    pub(super) fn expects_successor(&self) -> bool {
        let is_joining = |slave: &Arc<_>| !super::is_in_sync(&self.broker, slave);
        let has_controller = self.replica_state.controller_error(self.now()).is_none();
        let has_joining_slave = || self.broker.replicas.slaves().iter().any(is_joining);

        (has_controller && has_joining_slave())
            || !self.is_unfit_without_successor.load(Ordering::Acquire)
    }
}

/// Returns a random session id. It has 53 bits, so that JSON parsers that use floating-point
/// numbers read it exactly.
fn new_session() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(()) >> 11
}

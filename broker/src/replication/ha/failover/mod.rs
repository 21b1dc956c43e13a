//! Controller mode: name servers elect the master of this group (`docs/adr/0010-failover.md`).
//!
//! [`controller::member`] makes the decisions. This module sends its heartbeats, saves its files,
//! and applies its decisions to the store, to the responses that wait for replication, and to the
//! broker's role. The tasks in [`super::elected`] lead and follow. All of this runs on the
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
    /// Notified after each [`Self::refresh`], which follows heartbeats and slave reports.
    pub(super) state_refreshed: Notify,
    /// Set while this member is unfit to lead and the controller has not named a successor.
    is_unfit_without_successor: AtomicBool,
    heartbeat_requested: Notify,
}

impl FailoverService {
    /// Creates the failover service from the state that this member has saved in its files. Also
    /// makes the store reject appends until the member is elected master.
    ///
    /// If controller mode is disabled, removes any such files and returns `None`.
    pub(crate) fn prepare(broker: &Arc<BrokerState>) -> io::Result<Option<Self>> {
        let node = &broker.node;
        let config = &broker.node.settings.raw_config;
        let mut files = ReplicaStateFiles::new(&node.settings);
        if !config.enable_controller_mode {
            return files.remove().map(|()| None);
        }

        let saved_state = files.load(&broker.store)?;
        broker.store.require_gate();

        // `identity` holds the fields that are the same in every heartbeat. A saved id of 0 means
        // that the member has no id yet. The member then proposes its configured `brokerId` to the
        // controller.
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

        let member = ReplicaStateMachine::new(identity, saved_state.state, saved_state.epochs);
        let replica_state = broker
            .controller_mode_state
            .get_or_init(|| Arc::new(ControllerModeState::new(member)));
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

    /// Ends this member's leadership in `epoch`, unless a member that could be elected lacks a part
    /// of the written log. Returns whether the leadership has ended.
    pub(super) fn resign(&self, epoch: u64) -> bool {
        // Give up the lease first. This ensures that no message written after the check below is
        // acknowledged.
        self.broker.replicas.set_marks(0, None, true);
        let has_resigned = self
            .member()
            .resign(epoch, self.broker.store.written_offset());
        self.refresh();
        if has_resigned {
            self.report_now();
        }
        has_resigned
    }

    /// On a slave: applies the confirm offset that the master of this epoch has sent, and takes the
    /// slave role once the whole visible log is confirmed.
    pub(super) fn master_confirmed(&self, epoch: u64, confirm: u64) {
        let store = &self.broker.store;
        let role = &self.broker.node.role;
        store.advance_confirm(confirm);

        let mut member = self.member();
        member.master_confirmed(epoch, confirm, store.written_offset());

        // When a broker starts, its whole log is visible, even an unconfirmed part at the end. So
        // the broker serves as a slave only once the master has confirmed everything that is
        // visible.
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
    pub(super) async fn distrust(&self) -> io::Result<()> {
        self.member().distrust();
        self.broker.metadata_sync.set_initial_copy(true);
        self.report_now();
        self.save().await
    }

    /// Marks a slave as untrusted when replication has stopped permanently. Blocks.
    ///
    /// The master continues without this slave. The controller may not learn that the slave has
    /// fallen behind, or may forget it if the name servers lose their volumes. So the slave must
    /// catch up again before it can be elected.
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
    pub(super) async fn keep_truncated(&self, range: Range<u64>) {
        let epoch = self.member().last_report().seen_epoch;
        let broker = Arc::clone(&self.broker);
        let at = range.start;
        let bytes = range.end - range.start;

        let copy_task = spawn_blocking(move || {
            let root = &broker.node.settings.store_root;
            retry_on_shortage(|| files::keep_truncated(&broker.store, root, epoch, range.clone()))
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
    pub(super) fn refresh(&self) {
        let store = &self.broker.store;
        let now = self.now();
        let (assignment, activity) = {
            let member = self.member();
            (member.assignment(), member.last_report().activity)
        };

        // A master reviews its in-sync set. The review returns whether it proposes a change.
        let review = |slaves: &mut SyncStateSetTracker| slaves.review(now, || store.hold_confirm());
        let master_review = match assignment {
            AssignedReplicaRole::Lead(epoch) => self.with_slaves(epoch, review),
            _ => None,
        };
        if let Some((has_new_proposal, _watermarks)) = master_review {
            // Send a proposed change to the controller at once.
            if has_new_proposal {
                self.report_now();
            }
        } else {
            // This member is not master. Without a replicated position and a lease, it acknowledges
            // no send.
            let replicated_position = 0;
            let lease_until = None;
            let has_enough_in_sync = true;
            self.broker
                .replicas
                .set_marks(replicated_position, lease_until, has_enough_in_sync);
        }

        // If the master is lost, publish an empty address. Requests that this slave would forward
        // to the master then wait until there is a new master.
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

    /// Applies `change` to the tracker of the slaves, if this member is the master of `epoch`. Then
    /// applies the resulting watermarks: confirmed messages become visible to consumers, and sends
    /// that are sufficiently replicated are acknowledged.
    ///
    /// Returns the result of `change` and the new watermarks, or `None` if the epoch has ended.
    pub(super) fn with_slaves<T>(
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
            let mut watermarks = tracker.marks(required_replicas(&config));

            // An isolated master has lost a slave and its lease, and may already have been
            // replaced.
            watermarks.has_enough_in_sync_replicas &= !member.is_isolated(self.now());
            (result, watermarks)
        };

        // While an asynchronous master holds its lease, no other master can be elected. So until
        // the lease ends, the master may acknowledge messages before its slaves have them.
        let may_use_lease = watermarks.has_enough_in_sync_replicas && !is_synchronous(&config);
        let lease_until = if may_use_lease {
            watermarks.master_lease_until
        } else {
            None
        };
        replicas.set_marks(
            watermarks.min_replicas_acked_offset,
            lease_until,
            watermarks.has_enough_in_sync_replicas,
        );

        store.advance_confirm(watermarks.confirm_offset);
        acks.release_replicated(&store.watermarks(), replicas.replicated_position());
        Some((result, watermarks))
    }

    /// The confirm offset that the master of this epoch sends to its slaves; `None` if the epoch
    /// has ended.
    pub(super) fn confirm_mark(&self, epoch: u64) -> Option<u64> {
        let confirm = self.member().tracker(epoch)?.marks(1).confirm_offset;
        Some(confirm.min(self.broker.store.written_offset()))
    }

    /// On a master: whether an election could lose acknowledged messages before `end`, because an
    /// electable member lacks them.
    pub(super) fn could_lose(&self, end: u64) -> bool {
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

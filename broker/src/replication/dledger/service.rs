//! The member of a dledger group inside a broker. A dedicated thread, *the group's thread*, runs
//! [`RaftMember`] and carries out its decisions.
//!
//! Each iteration of its loop handles messages, new frames and ticks, writes the log once, and then
//! sends messages.
//!
//! After a truncation of the log, the pending send requests are answered with "outcome unknown"
//! **before** the commit position moves. Otherwise a client could be told that its message is
//! stored, although a message from another leader has replaced that message in the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::leadership::{Leadership, RoleAfterStepDown};
use broker_core::node::BrokerLifecyclePhase;
use broker_core::node::role;
use broker_core::node::role::MasterAddress;
use broker_core::node::settings::{DLedgerConfig, display_name, name_of};
use broker_core::send_backlog::MAX_UNCOMMITTED_BYTES;
use broker_raft::entry::{
    HardState, Membership, RaftEntryLog as _, RaftMemberDataLossState, RaftMembershipChange,
};
use broker_raft::gate::RaftProposalGate;
use broker_raft::member::{
    LeaderIneligibility, RaftAdminRequestError, RaftMember, RaftMemberError, RaftPendingActions,
    RaftRole, RaftRoleState, RaftSettings, RaftStatus, TICK_MS, stall_timeout,
};
use broker_raft::message::RaftPeerMessage;
use protocol::body::{DLedgerMember, DLedgerState, DLedgerStatus};
use runtime::sync::Mutex;
use runtime::sync::mpsc;
use store::MessageStore;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep_until};

use super::health::RaftDriverWatchdog;
use super::log::{PersistedRaftState, RaftCommitLog, RaftEntryIndexAssigner, RaftStateFile};
use super::peers::RaftPeerIdentities;
use super::transport::{
    InboundRaftMessage, RaftHandshakeMemberInfo, RaftPeerSegmentSizeMismatch, RaftPeerTransport,
    RaftTransportEventHandler,
};
use crate::replication::log_health::{CommitLogHealthMonitor, CommitLogHealthSample};
use crate::watchdog::EventLoopStall;

/// The maximum number of missed ticks that the group's thread makes up at once. The thread misses
/// ticks while it is paused, for example by a SIGSTOP or a hanging disk.
const MAX_TICKS_AT_ONCE: u32 = 5;
/// How long an admin request waits for the response of the group's thread.
const DRIVER_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader that is shutting down waits until some member is able to take over the
/// leadership.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);
/// If writing the log takes this long, the group's thread leaves the writing to the store's thread
/// for [`BACKGROUND_WRITE_PERIOD`].
const SLOW_WRITE: Duration = Duration::from_millis(100);
/// How long the store's thread does the writing after a [`SLOW_WRITE`].
const BACKGROUND_WRITE_PERIOD: Duration = Duration::from_secs(10);
/// The interval at which the watchdog checks whether the group's thread hangs.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// How long the leader waits before it registers with the name servers again, after an inactive
/// member has become active. That member may have registered as master, and a 4.x name server
/// accepts such a registration. The leader's new registration overwrites the member's.
const REGISTER_AFTER: Duration = Duration::from_secs(1);
/// How many times a leader tries to register if no name server lists it. After these attempts, it
/// hands the leadership to another member.
const REGISTRATION_ATTEMPTS: u32 = 3;
/// The interval at which a leader checks that at least one name server lists it.
const REGISTRATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type ReplySender<T> = mpsc::Sender<T>;

/// An event that the group's thread handles.
enum RaftDriverEvent {
    Message(InboundRaftMessage),
    /// A connection to or from the member with this id was lost.
    PeerLost(u64),
    TransportFailed,
    /// The broker is about to stop. The member must hand over the leadership, and must not try to
    /// become leader again.
    Retire,
    /// Transfer the leadership to this member, or to the best successor if `None`.
    Transfer(Option<u64>, ReplySender<Result<(), RaftAdminRequestError>>),
    Change(
        RaftMembershipChange,
        ReplySender<Result<(), RaftAdminRequestError>>,
    ),
    Stop,
}

/// Passes events from other threads and tasks to the group's thread.
#[derive(Default)]
struct RaftDriverInbox {
    events: Mutex<RaftDriverEventQueue>,
    event_arrived: Notify,
}

/// The pending events of the group's thread. The queue needs no limit: the transport limits the
/// bytes of each member's messages, and other events are rare.
#[derive(Default)]
struct RaftDriverEventQueue {
    queue: VecDeque<RaftDriverEvent>,
    has_pending_wakeup: bool,
    /// Whether the group's thread has ended. New events are then dropped.
    closed: bool,
}

impl RaftDriverInbox {
    fn push(&self, event: RaftDriverEvent) {
        let mut events = self.events.lock();
        if events.closed {
            return;
        }
        events.queue.push_back(event);
        self.event_arrived.notify_one();
    }

    /// Wakes the group's thread, so that it checks for new frames and watermarks.
    fn wake(&self) {
        let mut events = self.events.lock();
        if !events.has_pending_wakeup {
            events.has_pending_wakeup = true;
            self.event_arrived.notify_one();
        }
    }

    fn close(&self) {
        let mut events = self.events.lock();
        events.closed = true;
        events.queue.clear();
    }

    /// Waits for an event, a wake-up or the next tick, and takes the pending events. It yields even
    /// if there is no need to wait, because the transport's tasks run on the same thread.
    async fn take(&self, mut next_tick: Pin<&mut Sleep>) -> VecDeque<RaftDriverEvent> {
        let has_work = || {
            let events = self.events.lock();
            !events.queue.is_empty() || events.has_pending_wakeup
        };

        if has_work() || next_tick.deadline() <= Instant::now() {
            tokio::task::yield_now().await;
        }
        while !has_work() {
            tokio::select! {
                biased;
                () = self.event_arrived.notified() => {}
                () = next_tick.as_mut() => break,
            }
        }

        let mut events = self.events.lock();
        events.has_pending_wakeup = false;
        std::mem::take(&mut events.queue)
    }
}

/// Passes the events of the transport to the group's thread.
struct TransportEventForwarder {
    inbox: Arc<RaftDriverInbox>,
    peers: Arc<RaftPeerIdentities>,
}

impl RaftTransportEventHandler for TransportEventForwarder {
    fn on_message(&self, delivery: InboundRaftMessage) {
        self.inbox.push(RaftDriverEvent::Message(delivery));
    }

    fn on_peer_lost(&self, id: u64) {
        self.inbox.push(RaftDriverEvent::PeerLost(id));
    }

    fn on_failure(&self) {
        self.inbox.push(RaftDriverEvent::TransportFailed);
    }

    fn on_handshake(
        &self,
        caller: &RaftHandshakeMemberInfo,
    ) -> Result<(), RaftPeerSegmentSizeMismatch> {
        self.peers.record_handshake(caller)?;
        // The handshake may contain the leader's main address. Wake the group's thread, because it
        // may be waiting for that address.
        self.inbox.wake();
        Ok(())
    }
}

/// Why the group's thread has ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RaftDriverError {
    /// The Raft member has failed and cannot continue.
    #[error("{}", store::error_chain(.0))]
    Member(Arc<RaftMemberError>),
    /// The thread panicked.
    #[error("the group's thread panicked; see the log")]
    Panicked,
}

/// Why a member of a dledger group is not ready.
#[derive(Debug, thiserror::Error)]
pub enum DLedgerNotReadyReason {
    #[error(transparent)]
    Failed(RaftDriverError),
    #[error("the thread of this dledger member hangs, most likely because of its disk")]
    ThreadStalled,
    #[error("{}", LeaderIneligibility::Stalled)]
    DiskStalled,
    #[error("this member of the dledger group is starting")]
    Starting,
    #[error(
        "the group has no leader: {} of {voters} voters are needed{}",
        .voters / 2 + 1,
        .mismatch.as_ref().map_or_else(String::new, |why| format!(", and {why}"))
    )]
    NoLeader {
        voters: usize,
        mismatch: Option<RaftPeerSegmentSizeMismatch>,
    },
    #[error("this member was removed from its group")]
    Removed,
    #[error("this member has not caught up with its group")]
    CatchingUp,
}

/// The broker's handle on its dledger group.
pub struct DLedgerHandle {
    config: DLedgerConfig,
    inbox: Arc<RaftDriverInbox>,
    status: Arc<Mutex<Option<RaftStatus>>>,
    failure: Arc<Mutex<Option<RaftDriverError>>>,
    watchdog: Arc<RaftDriverWatchdog>,
    peers: Arc<RaftPeerIdentities>,
    store: Arc<MessageStore>,
    threads: Mutex<Vec<runtime::thread::JoinHandle>>,
}

/// The state of a member that [`prepare`] reads before the store is opened.
pub struct DLedgerStartupState {
    /// The directory of the log and of the state file.
    pub directory: PathBuf,
    /// A log position up to which the log is known to be committed.
    pub committed_phy_offset: u64,
    raft_state: Option<PersistedRaftState>,
    /// Whether the log was restored from a backup, and no member has started with it yet.
    pub is_restored_backup: bool,
    listener: runtime::net::UnregisteredTcpListener,
}

/// Reads the member's Raft state file and binds its Raft port. Call this before the store is
/// opened.
pub fn prepare(
    config: &DLedgerConfig,
    directory: PathBuf,
    bind: SocketAddr,
) -> io::Result<DLedgerStartupState> {
    debug_assert!(config.peers.contains_key(&config.self_id));
    let (listener, _) = remoting::listen::bind(bind)?;
    store::ensure_private_dir(&directory)?;

    let raft_state = RaftStateFile::load(&directory)?;
    let is_restored_backup =
        raft_state.is_none() && directory.join(store::RESTORED).try_exists()?;

    Ok(DLedgerStartupState {
        directory,
        committed_phy_offset: match &raft_state {
            Some(saved) => saved.committed_phy_offset,
            // A backup contains only committed entries, so the whole restored log is committed.
            None if is_restored_backup => u64::MAX,
            None => 0,
        },
        is_restored_backup,
        raft_state,
        listener,
    })
}

/// Opens the Raft member on the log of a store. A failed attempt can be repeated.
pub struct RaftMemberOpener<'a> {
    broker: &'a Arc<BrokerState>,
    startup_state: DLedgerStartupState,
    config: DLedgerConfig,
    inbox: Arc<RaftDriverInbox>,
    proposal_gate: Arc<RaftProposalGate>,
    sync_flush: bool,
}

/// A Raft member that is not running yet, with the log position up to which its entries are visible.
pub struct OpenedRaftMember(RaftMember<RaftCommitLog, RaftStateFile>, Arc<AtomicU64>);

impl<'a> RaftMemberOpener<'a> {
    /// Installs hooks that make the store wake the driver when the log advances. The hooks come with
    /// the *proposal gate*, which assigns Raft indexes to appended messages.
    pub fn new(
        broker: &'a Arc<BrokerState>,
        startup_state: DLedgerStartupState,
        config: DLedgerConfig,
    ) -> Self {
        let flush_disk_type = broker.node.settings.raw_config.flush_disk_type;
        let inbox = Arc::new(RaftDriverInbox::default());
        Self {
            broker,
            startup_state,
            config,
            proposal_gate: install_store_hooks(&broker.store, &inbox),
            inbox,
            sync_flush: flush_disk_type == config::broker::FlushDiskType::SyncFlush,
        }
    }

    /// Fails if the log or the state file cannot be read or written.
    pub fn open(&self) -> io::Result<OpenedRaftMember> {
        let (member, visible_phy_offset) = open_member(
            self.broker,
            &self.startup_state,
            &self.config,
            Arc::clone(&self.proposal_gate),
            self.sync_flush,
        )?;
        Ok(OpenedRaftMember(member, visible_phy_offset))
    }
}

impl DLedgerHandle {
    /// Makes this broker a member of its DLedger group. Starts the driver thread, which runs the
    /// Raft member, and the watchdog thread, which detects when the driver hangs.
    pub fn start(opener: RaftMemberOpener<'_>, member: OpenedRaftMember) -> io::Result<Self> {
        let RaftMemberOpener {
            broker,
            startup_state,
            config,
            inbox,
            sync_flush,
            ..
        } = opener;
        let OpenedRaftMember(member, visible_phy_offset) = member;
        let store = Arc::clone(&broker.store);

        // Start the connections to the other members. They run on the async runtime of the driver
        // thread.
        let identity = RaftHandshakeMemberInfo {
            id: config.self_id,
            dledger_group: config.group.clone(),
            address: broker.node.address_for_brokers(),
            segment_size: store.segment_size(),
            sync_flush,
        };
        let peers = Arc::new(RaftPeerIdentities::new(identity.clone()));
        let runtime = runtime::task::current_thread_runtime()?;
        let transport = RaftPeerTransport::start(
            &runtime,
            identity,
            startup_state.listener,
            Arc::new(TransportEventForwarder {
                inbox: Arc::clone(&inbox),
                peers: Arc::clone(&peers),
            }),
            Arc::clone(&broker.node.tls),
        )?;

        // The driver publishes the member's status, and any failure, in two slots that the returned
        // service reads.
        let status = Arc::new(Mutex::new(None));
        let failure = Arc::new(Mutex::new(None));
        let election_timeout = broker.node.settings.election_timeout.duration();
        let watchdog = Arc::new(RaftDriverWatchdog::new(stall_timeout(election_timeout)));
        let mut driver = RaftDriver {
            broker: Arc::downgrade(broker),
            store: Arc::clone(&store),
            inbox: Arc::clone(&inbox),
            status: Arc::clone(&status),
            client_visible_phy_offset: visible_phy_offset,
            peers: Arc::clone(&peers),
            configured_peers: config.peers.clone(),
            transport,
            id: config.self_id,
            member,
            watchdog: Arc::clone(&watchdog),
            commit_log_health: CommitLogHealthMonitor::new(&broker.node.settings, Instant::now()),
            background_writes_until: Instant::now(),
            ineligibility: None,
            is_promotion_awaiting_repair: false,
            leader_term: None,
            active_peers: BTreeSet::new(),
            namesrv_registration_due_at: None,
            log_base_index: 0,
            first_retained_index: 0,
            is_status_stale: true,
        };

        let driver_failure = Arc::clone(&failure);
        let driver_thread = runtime::thread::spawn("dledger", move || {
            driver.run_to_end(runtime, &driver_failure);
        })?;
        let watchdog_thread = spawn_watchdog_thread(Arc::clone(&watchdog), Arc::downgrade(broker))?;

        Ok(Self {
            config,
            inbox,
            status,
            failure,
            watchdog,
            peers,
            store,
            threads: Mutex::new(vec![driver_thread, watchdog_thread]),
        })
    }

    /// Sends a request to the group's thread, and blocks for its response. Returns `None` if there
    /// is none within [`DRIVER_REQUEST_TIMEOUT`].
    fn call_driver<T>(&self, event: impl FnOnce(ReplySender<T>) -> RaftDriverEvent) -> Option<T> {
        let (reply_sender, reply_receiver) = mpsc::channel();
        self.inbox.push(event(reply_sender));
        reply_receiver.recv_timeout(DRIVER_REQUEST_TIMEOUT).ok()
    }

    /// Asks for a transfer of the leadership to the member `to`. If `to` is `None`, the member with
    /// the most complete log is chosen.
    pub fn transfer(&self, to: Option<u64>) -> Result<(), RaftAdminRequestError> {
        self.call_driver(|response| RaftDriverEvent::Transfer(to, response))
            .unwrap_or(Err(RaftAdminRequestError::Busy))
    }

    /// Asks for one membership change.
    pub fn change(&self, change: RaftMembershipChange) -> Result<(), RaftAdminRequestError> {
        self.call_driver(|response| RaftDriverEvent::Change(change, response))
            .unwrap_or(Err(RaftAdminRequestError::Busy))
    }

    /// The status of the local Raft member, as last published by the group's thread.
    pub fn status(&self) -> Option<RaftStatus> {
        self.status.lock().clone()
    }

    /// The addresses of the other members' main ports. An entry is `None` if that member has not
    /// connected yet. The result is `None` until this member knows its group.
    pub(crate) fn other_main_addresses(&self) -> Option<Vec<Option<String>>> {
        let status = self.status()?;
        let membership = &status.membership;
        let ids = membership.voters.iter().chain(&membership.learners);
        let addresses = ids
            .filter(|id| **id != status.id)
            .map(|id| self.peers.address(*id));
        (!membership.voters.is_empty()).then(|| addresses.collect())
    }

    /// Builds the response to DLEDGER_STATUS (20101): the state of this member and of its group.
    pub fn report(&self) -> DLedgerStatus {
        let mut report = DLedgerStatus {
            group: self.config.group.clone(),
            self_id: name_of(self.config.self_id),
            commit_offset: saturating_i64(self.store.confirm_offset()),
            last_offset: saturating_i64(self.store.written_offset()),
            ..DLedgerStatus::default()
        };

        // Until the driver thread has published its first Raft status, only the fields above are
        // known.
        let Some(status) = self.status() else {
            return report;
        };

        report.term = saturating_i64(status.role.term);
        report.commit_index = saturating_i64(status.commit_index);
        report.applied_index = saturating_i64(status.applied_index);
        report.last_index = saturating_i64(status.last_index);
        report.leader_id = status.role.leader.map(name_of).unwrap_or_default();
        report.state = match status.role.role {
            RaftRole::Leading | RaftRole::Elected => DLedgerState::Leader,
            RaftRole::Seeking => DLedgerState::Candidate,
            RaftRole::Removed => DLedgerState::Removed,
            RaftRole::Following if status.membership.learners.contains(&status.id) => {
                DLedgerState::Learner
            }
            RaftRole::Following => DLedgerState::Follower,
        };

        let membership = &status.membership;
        for &id in membership.voters.iter().chain(&membership.learners) {
            report.members.push(self.member_report(&status, id));
        }
        report
    }

    /// Builds the row for the group member `id` in the response to DLEDGER_STATUS. `status` is the
    /// Raft status of the local member.
    fn member_report(&self, status: &RaftStatus, id: u64) -> DLedgerMember {
        let progress = member_progress(status, id);

        let flush_disk_type = self.peers.flush_disk_type(id).unwrap_or_default();
        let address = status.membership.addresses.get(&id);

        // The lag is the number of local log bytes that the member `id` lacks. It is counted from
        // the end of that member's last entry. If the position of that entry is unknown or cannot
        // be read, the lag is the size of the whole local log.
        let matched_entry_end = self.store.entry_end(progress.match_index).ok().flatten();
        let replicated_offset = matched_entry_end.unwrap_or(self.store.min_phy_offset());
        let lag_bytes = self
            .store
            .written_offset()
            .saturating_sub(replicated_offset);

        DLedgerMember {
            id: name_of(id),
            address: address.cloned().unwrap_or_default(),
            match_index: saturating_i64(progress.match_index),
            recently_active: progress.is_recently_active,
            sure: progress.may_vote_and_ack,
            may_lead: progress.may_lead,
            flush_disk_type: flush_disk_type.to_owned(),
            voter: status.membership.voters.contains(&id),
            lag_bytes: saturating_i64(lag_bytes),
        }
    }

    /// Checks whether this member is ready. The error says why it is not, for example because its
    /// group has no leader or the member has not caught up.
    pub fn ready(&self) -> Result<(), DLedgerNotReadyReason> {
        if let Some(reason) = &*self.failure.lock() {
            return Err(DLedgerNotReadyReason::Failed(reason.clone()));
        }
        if self.watchdog.is_stalled() {
            return Err(DLedgerNotReadyReason::ThreadStalled);
        }

        let Some(status) = self.status() else {
            return Err(DLedgerNotReadyReason::Starting);
        };
        if matches!(status.ineligibility, Some(LeaderIneligibility::Stalled)) {
            return Err(DLedgerNotReadyReason::DiskStalled);
        }

        match (status.role.role, status.data_loss_state) {
            (RaftRole::Seeking | RaftRole::Elected, _) => Err(DLedgerNotReadyReason::NoLeader {
                voters: status.membership.voters.len(),
                mismatch: self.peers.config_mismatch(),
            }),
            (RaftRole::Removed, _) => Err(DLedgerNotReadyReason::Removed),
            (_, RaftMemberDataLossState::Recovered) => Ok(()),
            (..) => Err(DLedgerNotReadyReason::CatchingUp),
        }
    }

    /// Checks periodically that a name server lists this broker while it is the leader. If the name
    /// servers list only other members, the leadership is handed to one of those members. Never
    /// returns.
    pub(crate) async fn watch_registration(&self, broker: &BrokerState) {
        let mut attempts = 0;
        loop {
            tokio::time::sleep(REGISTRATION_CHECK_INTERVAL).await;
            let Some(successor) = self.registered_successor(broker).await else {
                attempts = 0;
                continue;
            };

            // Try to register a few more times before handing over the leadership. A name server
            // may have just restarted, and the successor may simply have registered there before
            // this leader did.
            broker.node.registrar.register_all();
            attempts += 1;
            if attempts > REGISTRATION_ATTEMPTS {
                tracing::warn!("this leader reaches no name server, and hands over");
                self.inbox.push(RaftDriverEvent::Transfer(
                    Some(successor),
                    mpsc::channel().0,
                ));
                attempts = 0;
            }
        }
    }

    /// If this broker is a master that no name server lists, returns the id of a member that could
    /// take over. That member must be registered with a name server.
    async fn registered_successor(&self, broker: &BrokerState) -> Option<u64> {
        if !broker.node.is_master() || broker.node.registrar.state().registered_servers() > 0 {
            return None;
        }
        for member in self.status()?.peers {
            if member.voter
                && member.is_recently_active
                && member.may_lead
                && let Some(address) = self.peers.address(member.id)
                && crate::replication::ha::peer::is_registered(broker, &address).await
            {
                return Some(member.id);
            }
        }
        None
    }

    /// Prepares for shutdown. This member stops seeking the leadership. If it is the leader, it
    /// transfers the leadership, so that the other members need no election. Blocks until the
    /// transfer is done or `limit` has passed.
    pub fn retire(&self, limit: Duration) {
        self.inbox.push(RaftDriverEvent::Retire);

        let started_at = Instant::now();
        while let Some(status) = self.status() {
            let is_leader = matches!(status.role.role, RaftRole::Leading | RaftRole::Elected);
            let is_only_voter = status.membership.voters.len() < 2;
            if !is_leader || is_only_voter {
                return;
            }

            let has_successor = status.peers.iter().any(|peer| {
                peer.voter && peer.is_recently_active && peer.may_vote_and_ack && peer.may_lead
            });
            let elapsed = started_at.elapsed();
            if elapsed >= limit || (!has_successor && elapsed >= SUCCESSOR_TIMEOUT) {
                tracing::warn!("the leadership could not be transferred");
                return;
            }
            runtime::thread::sleep(Duration::from_millis(TICK_MS));
        }
    }

    /// Ends the threads of the group and waits for them. Blocks.
    pub fn stop(&self) {
        let threads = std::mem::take(&mut *self.threads.lock());
        self.inbox.push(RaftDriverEvent::Stop);
        for thread in threads {
            let _ = thread.join();
        }
    }
}

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Installs two hooks in the store. One assigns Raft indexes to new frames, and the other wakes the
/// group's thread when the log advances. Returns the gate that assigns the indexes.
fn install_store_hooks(
    store: &MessageStore,
    inbox: &Arc<RaftDriverInbox>,
) -> Arc<RaftProposalGate> {
    let gate = Arc::new(RaftProposalGate::new(MAX_UNCOMMITTED_BYTES));
    let append_inbox = Arc::clone(inbox);
    store.set_frame_append_hook(Arc::new(RaftEntryIndexAssigner {
        gate: Arc::clone(&gate),
        wake_raft_driver: Box::new(move || append_inbox.wake()),
    }));

    let watermark_inbox = Arc::clone(inbox);
    store.on_watermark(Box::new(move |_| watermark_inbox.wake()));
    gate
}

/// The replication progress of one member of the group, as seen by the local member.
#[derive(Default)]
struct MemberProgress {
    match_index: u64,
    is_recently_active: bool,
    may_vote_and_ack: bool,
    may_lead: bool,
}

/// Returns the progress of the member `id`, from the Raft `status` of the local member.
fn member_progress(status: &RaftStatus, id: u64) -> MemberProgress {
    if let Some(peer) = status.peers.iter().find(|peer| peer.id == id) {
        MemberProgress {
            match_index: peer.match_index,
            is_recently_active: peer.is_recently_active,
            may_vote_and_ack: peer.may_vote_and_ack,
            may_lead: peer.may_lead,
        }
    } else if id == status.id {
        MemberProgress {
            match_index: status.persisted_index,
            is_recently_active: true,
            may_vote_and_ack: status.data_loss_state == RaftMemberDataLossState::Recovered,
            may_lead: status.ineligibility.is_none(),
        }
    } else {
        // If the local member does not know the progress of the member `id`, report `id` as
        // inactive.
        MemberProgress::default()
    }
}

/// Creates the Raft member from the log and the state file.
///
/// Also returns a shared counter with the *committed position*, which is the log position up to
/// which clients may see messages. The caller advances the counter. The state file reads the
/// counter when it saves the position.
fn open_member(
    broker: &Arc<BrokerState>,
    startup_state: &DLedgerStartupState,
    config: &DLedgerConfig,
    proposal_gate: Arc<RaftProposalGate>,
    sync_flush: bool,
) -> io::Result<(RaftMember<RaftCommitLog, RaftStateFile>, Arc<AtomicU64>)> {
    let store = &broker.store;
    let committed_phy_offset = startup_state
        .committed_phy_offset
        .min(store.written_offset());
    let committed_position = Arc::new(AtomicU64::new(committed_phy_offset));

    // The log and the state file retry failed disk operations, until the broker stops or its store
    // has failed.
    let weak_broker = Arc::downgrade(broker);
    let can_recover = move || {
        weak_broker.upgrade().is_some_and(|broker| {
            let is_stopping = matches!(
                broker.node.phase(),
                BrokerLifecyclePhase::Draining | BrokerLifecyclePhase::Stopped
            );
            !is_stopping && broker.store.poisoned().is_none()
        })
    };
    let log = RaftCommitLog::new(Arc::clone(store), sync_flush)?.retry_while(can_recover.clone());
    let state_file = RaftStateFile::new(
        &startup_state.directory,
        Arc::clone(&committed_position),
        Arc::clone(store),
        sync_flush,
    )
    .retry_while(can_recover);

    // The member may have lost log entries that it had acknowledged, either in a crash, or because
    // the last entries of its log were corrupted and recovery has removed them.
    let may_have_lost_entries = startup_state.raft_state.as_ref().is_some_and(|state| {
        store.has_lost_synced_records()
            || state.may_have_lost(store.last_shutdown(), store.written_offset())
    });

    let settings = RaftSettings {
        id: config.self_id,
        membership: Membership::of_voters(
            config
                .peers
                .iter()
                .map(|(id, address)| (*id, address.clone())),
        ),
        preferred_leader: config.preferred_leader,
        election_timeout: broker.node.settings.election_timeout.duration(),
        may_have_lost_entries,
        now_ms: u64::try_from(broker.node.clock.now_ms()).unwrap_or(0),
        election_timeout_seed: fastrand::u64(..),
    };

    // Take the hard state from the state file. Without that file, a store that was restored from a
    // backup derives the hard state from its log. Any other member starts without a hard state.
    let hard_state = match &startup_state.raft_state {
        // The state file is in the log's directory. If the log was replaced with an older copy, the
        // file was replaced too, and lacks the member's newer votes.
        Some(state) if store.was_log_replaced() => Some(HardState {
            data_loss_state: RaftMemberDataLossState::Empty,
            ..state.hard_state.clone()
        }),
        Some(state) => Some(state.hard_state.clone()),
        None if startup_state.is_restored_backup => restored_state(store, &settings.membership),
        None => None,
    };
    let member = RaftMember::new(settings, hard_state, log, state_file, proposal_gate)
        .map_err(io::Error::other)?;

    // A marker file says that the store was restored from a backup. The member has a state file
    // now, so remove the marker. Otherwise, if the member lost its state file, it would start as a
    // restored backup again.
    match store
        .disk()
        .remove_file(&startup_state.directory.join(store::RESTORED))
    {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok((member, committed_position)),
    }
}

/// The initial hard state of a member whose log was restored from a backup, or `None` if the log is
/// empty.
///
/// A restored member has no record of its votes. It may also lack entries that other members have
/// restored. So it is treated like a member with an empty volume: the first election needs all
/// members of the group, and the member with the longest log wins.
fn restored_state(store: &MessageStore, membership: &Membership) -> Option<HardState> {
    let last_entry = store.last_entry();
    (last_entry.index > 0).then(|| HardState {
        term: last_entry.term,
        vote: 0,
        commit: last_entry.index,
        data_loss_state: RaftMemberDataLossState::Empty,
        incarnation: 0,
        memberships_by_start_index: vec![(0, membership.clone())],
    })
}

/// Starts the watchdog thread, which checks whether the group's thread hangs. The check needs a
/// thread of its own, because a hanging disk may block any other thread.
fn spawn_watchdog_thread(
    watchdog: Arc<RaftDriverWatchdog>,
    weak_broker: Weak<BrokerState>,
) -> io::Result<runtime::thread::JoinHandle> {
    runtime::thread::spawn("dledger-watch", move || {
        while !watchdog.ended_within(WATCH_INTERVAL)
            && let Some(broker) = weak_broker.upgrade()
        {
            step_down_if_stalled(&watchdog, &broker);
        }
    })
}

/// Makes the broker give up the master role if the group's thread hangs. The other members will
/// elect another leader, and this broker must not keep registering as master with the name servers.
fn step_down_if_stalled(watchdog: &RaftDriverWatchdog, broker: &BrokerState) {
    if !watchdog.is_stalled() {
        return;
    }

    let mut has_stepped_down = watchdog.lock_step_down_flag();
    if broker.node.role.role() != role::ReplicaRole::Master {
        return;
    }

    *has_stepped_down = true;
    tracing::warn!(
        "the thread of this dledger member hangs, most likely because of its disk: it is no longer treated as leader"
    );
    Leadership::of(broker).step_down(RoleAfterStepDown::Undecided, 0);
}

/// A term in which this member leads the group.
#[derive(Clone, Copy)]
struct LeaderTerm {
    term: u64,
    /// Whether the broker has become master for this term.
    is_master: bool,
}

/// The state of the group's thread, which feeds events to the Raft member and carries out its
/// decisions.
struct RaftDriver {
    broker: Weak<BrokerState>,
    store: Arc<MessageStore>,
    inbox: Arc<RaftDriverInbox>,
    status: Arc<Mutex<Option<RaftStatus>>>,
    /// The position up to which clients see the log.
    client_visible_phy_offset: Arc<AtomicU64>,
    peers: Arc<RaftPeerIdentities>,
    /// The members' addresses from `dLegerPeers`. They are used for members whose address is not in
    /// the log.
    configured_peers: BTreeMap<u64, String>,
    transport: RaftPeerTransport,
    id: u64,
    member: RaftMember<RaftCommitLog, RaftStateFile>,
    watchdog: Arc<RaftDriverWatchdog>,
    commit_log_health: CommitLogHealthMonitor,
    /// Until this time, this thread does not write the log itself, because the disk is slow.
    background_writes_until: Instant,
    /// The reason why this member must not lead, as it was last logged.
    ineligibility: Option<LeaderIneligibility>,
    /// Whether this member was elected, but could not become master because its log awaits a repair.
    is_promotion_awaiting_repair: bool,
    /// Set while this member leads the group.
    leader_term: Option<LeaderTerm>,
    /// The members from which this leader has recently received a message.
    active_peers: BTreeSet<u64>,
    namesrv_registration_due_at: Option<Instant>,
    log_base_index: u64,
    /// The index of the first log entry that retention must keep, as last reported to the store.
    first_retained_index: u64,
    /// Whether the role, the membership or the eligibility has changed since the status was last
    /// published.
    is_status_stale: bool,
}

impl RaftDriver {
    /// The body of the group's thread: runs the member until it stops or fails, and then cleans up.
    /// The reason of a failure is stored in `failure`.
    fn run_to_end(
        &mut self,
        runtime: runtime::task::Runtime,
        failure: &Mutex<Option<RaftDriverError>>,
    ) {
        let run = std::panic::AssertUnwindSafe(|| runtime.block_on(self.run()));
        let error = match std::panic::catch_unwind(run) {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(RaftDriverError::Member(Arc::new(error))),
            Err(_) => Some(RaftDriverError::Panicked),
        };
        if let Some(reason) = error {
            tracing::error!(%reason, "this member of the dledger group stopped");
            *failure.lock() = Some(reason);
            self.resign();
        }

        self.inbox.close();
        drop(runtime);
        self.watchdog.end();
    }

    /// The event loop that drives the Raft member. Returns when an event tells the loop to stop, or
    /// when the member fails.
    ///
    /// Although this function is `async`, it blocks its thread while it handles events, for example
    /// to sync Raft's hard state to disk.
    async fn run(&mut self) -> Result<(), RaftMemberError> {
        let membership = self.member.status().membership;
        self.connect_to_members(&membership);

        let mut next_tick = Instant::now() + Duration::from_millis(TICK_MS);
        let mut timer = pin!(sleep_until(next_tick));
        loop {
            // `run_due_ticks` below advances `next_tick`, so make the timer follow it.
            if timer.deadline() != next_tick {
                timer.as_mut().reset(next_tick);
            }

            // Wait for events until the next tick, and handle them. They come from the other
            // members and from this broker.
            let events = self.inbox.take(timer.as_mut()).await;
            for event in events {
                if self.handle_event(event)?.is_break() {
                    return Ok(());
                }
                self.process_output().await?;
            }

            // Producers' sends append entries directly to the log. Propose the new entries to Raft,
            // and then advance the Raft clock.
            self.member.propose_pending()?;
            let has_ticked = self.run_due_ticks(&mut next_tick)?;
            self.process_output().await?;

            // Tell the watchdog that this thread is alive. If this thread hung earlier, the
            // watchdog has taken the broker's role away, so restore that role.
            self.watchdog.beat();
            self.restore_role_after_hang()?;

            // Publish the member's status for other threads: after every tick, and also between
            // ticks if the status has changed.
            let is_status_stale = std::mem::take(&mut self.is_status_stale);
            if has_ticked {
                let status = self.run_periodic_work()?;
                *self.status.lock() = Some(status);
            } else if is_status_stale {
                *self.status.lock() = Some(self.member.status());
            }
        }
    }

    /// Does the work that is due after each tick. Returns the member's status, for publishing.
    fn run_periodic_work(&mut self) -> Result<RaftStatus, RaftMemberError> {
        self.release_applied_entries()?;

        let status = self.member.status();
        let is_leader = self.leader_term.is_some();
        if is_leader {
            self.promote_learners(&status)?;
            self.register_after_peer_returns(&status);
        }
        Ok(status)
    }

    /// Passes an event to the member. Returns `Break` if the thread must end.
    #[inline]
    fn handle_event(&mut self, event: RaftDriverEvent) -> Result<ControlFlow<()>, RaftMemberError> {
        match event {
            RaftDriverEvent::Message(inbound) => {
                self.member.step(inbound.message, &inbound.entry_bytes)?
            }
            RaftDriverEvent::PeerLost(id) => self.member.peer_lost(id),
            RaftDriverEvent::TransportFailed => {
                let reason = "the connections to the other members panicked; see the log";
                return Err(RaftMemberError::State(reason));
            }
            RaftDriverEvent::Retire => self.member.retire()?,
            RaftDriverEvent::Transfer(requested_id, reply_sender) => {
                let result = match requested_id.or_else(|| self.member.successor()) {
                    Some(id) => self.member.transfer(id),
                    None => Err(RaftAdminRequestError::NotLeader),
                };
                let _ = reply_sender.send(result);
            }
            RaftDriverEvent::Change(change, reply_sender) => {
                let result = self.member.propose(change)?.map(|_| ());
                let _ = reply_sender.send(result);
            }
            RaftDriverEvent::Stop => return Ok(ControlFlow::Break(())),
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Runs the ticks that are due, at most [`MAX_TICKS_AT_ONCE`], and advances `next_tick`.
    /// Returns whether any was due.
    #[inline]
    fn run_due_ticks(&mut self, next_tick: &mut Instant) -> Result<bool, RaftMemberError> {
        let interval = Duration::from_millis(TICK_MS);
        let mut tick_count = 0;
        while *next_tick <= Instant::now() && tick_count < MAX_TICKS_AT_ONCE {
            self.check_disk();
            self.member.tick()?;
            *next_tick += interval;
            tick_count += 1;
        }

        // Any further missed ticks are skipped.
        if tick_count == MAX_TICKS_AT_ONCE {
            *next_tick = Instant::now() + interval;
        }
        Ok(tick_count > 0)
    }

    /// Writes the log and carries out the Raft member's decisions, until no decisions are left.
    async fn process_output(&mut self) -> Result<(), RaftMemberError> {
        loop {
            self.write_log();
            if let Some(reason) = self.store.poisoned() {
                return Err(RaftMemberError::Io(io::Error::other(reason)));
            }
            self.member.persisted()?;

            let actions = self.member.take_output();
            let has_messages = !actions.messages.is_empty();
            let may_have_more =
                has_messages || actions.new_commit.is_some() || actions.new_role.is_some();
            self.apply_actions(actions)?;
            if has_messages {
                // Let the transport send the messages before the next write, which may be slow.
                tokio::task::yield_now().await;
            }
            if !may_have_more {
                return Ok(());
            }
        }
    }

    /// Writes the appended entries. Normally this thread writes them itself, which saves waking
    /// another thread. On a slow disk, that would delay the heartbeats so much that the other
    /// members would elect a new leader. So after a slow write, the store's thread takes over for a
    /// while.
    fn write_log(&mut self) {
        if self.store.appended_offset() <= self.store.written_offset() {
            // There is nothing to write, but committed entries may have to be added to their
            // queues.
            return self.store.drive();
        }

        let started_at = Instant::now();
        if started_at < self.background_writes_until {
            return self.store.drive_in_background();
        }

        self.store.drive();
        if started_at.elapsed() >= SLOW_WRITE {
            self.background_writes_until = Instant::now() + BACKGROUND_WRITE_PERIOD;
        }
    }

    /// Carries out the actions that the Raft member has decided on. They can include a truncation
    /// of the log, a new role, a new commit position, a new membership, and Raft messages to send.
    fn apply_actions(&mut self, actions: RaftPendingActions) -> Result<(), RaftMemberError> {
        // A truncation may have removed messages whose producers are still waiting for a response.
        // Answer those producers with "outcome unknown" now. Otherwise the commit position would
        // later pass their positions, and their sends would be reported as successful.
        if actions.truncated_phy_offset.is_some() {
            self.answer_uncommitted_sends_as_unknown();
        }

        self.is_status_stale |= actions.new_role.is_some() || actions.new_membership.is_some();
        if let Some(role) = actions.new_role {
            self.change_role(role)?;
        }

        // If the log was emptied, this replica's consumer offsets are outdated. So mark the replica
        // as making its *initial copy* of the log, as after a start. The mark is cleared once the
        // replica has caught up.
        if actions.was_log_reset
            && let Some(broker) = self.broker.upgrade()
        {
            broker.metadata_sync.set_initial_copy(true);
        }

        // Make the newly committed messages visible to clients.
        if let Some(commit) = actions.new_commit {
            let position = commit.end_phy_offset;
            let previous_position = self
                .client_visible_phy_offset
                .fetch_max(position, Ordering::AcqRel);
            if position > previous_position {
                self.store.advance_confirm_without_writing(position);
            }
        }
        if let Some(membership) = actions.new_membership {
            self.connect_to_members(&membership);
        }

        // These two steps may not be possible yet, so they are retried on every call. A leader
        // becomes master only once the messages of earlier leaders have been added to the consume
        // queues. A follower learns the master's address only once the leader has announced that
        // address.
        self.try_become_master();
        self.update_master_address();

        for message in actions.messages {
            self.send_message(&message);
        }
        Ok(())
    }

    /// Adapts the broker to a new role of its Raft member, and logs the new role.
    fn change_role(&mut self, state: RaftRoleState) -> Result<(), RaftMemberError> {
        let term = state.term;
        if state.role != RaftRole::Leading {
            self.follow(state.role, term, state.leader)?;
        } else if self.leader_term.is_none_or(|current| current.term != term) {
            self.leader_term = Some(LeaderTerm {
                term,
                is_master: false,
            });
        }

        let name = display_name(self.id, self.id);
        match (state.role, state.leader) {
            (RaftRole::Leading, _) => tracing::info!("{name} leads the group in term {term}"),
            (RaftRole::Elected, _) => tracing::info!("{name} is elected in term {term}"),
            (RaftRole::Removed, _) => tracing::info!("{name} is not a member of the group"),
            (_, Some(leader_id)) => {
                let leader = display_name(self.id, leader_id);
                tracing::info!("{name} follows {leader} in term {term}");
            }
            (_, None) => tracing::info!("{name} waits for an election in term {term}"),
        }
        Ok(())
    }

    /// Queues a Raft message for a peer, together with the log frames of the message's entries. If
    /// the entries cannot be queued, the member treats the peer as lost.
    #[inline]
    fn send_message(&mut self, message: &RaftPeerMessage) {
        let log = self.member.log();
        let result = self.transport.send(message, |bytes| {
            message
                .entries
                .iter()
                .try_for_each(|entry| log.read(entry, bytes))
        });
        let is_queued = result.unwrap_or_else(|error| {
            // The entries could not be read. Either retention has deleted them in the meantime, or
            // the read itself failed. If they were deleted, the follower will be told where the log
            // now begins.
            let member = display_name(self.id, message.to);
            tracing::warn!(%error, member, "entries were not sent");
            false
        });

        if !is_queued && !message.entries.is_empty() {
            self.member.peer_lost(message.to);
        }
    }

    /// Makes the transport keep connections to the members of this membership.
    fn connect_to_members(&self, membership: &Membership) {
        let mut peers = BTreeMap::new();
        for id in membership.voters.iter().chain(&membership.learners) {
            let address = membership
                .addresses
                .get(id)
                .or_else(|| self.configured_peers.get(id));
            if let Some(address) = address {
                peers.insert(*id, address.clone());
            }
        }

        if !peers.contains_key(&self.id) {
            // This member has been removed from the membership, or has not been added yet. Connect
            // to the configured members instead, because they may know a newer membership.
            peers = self.configured_peers.clone();
        }
        self.transport.set_peers(&peers);
    }

    /// Responds with "outcome unknown" to the send requests whose messages are not committed.
    fn answer_uncommitted_sends_as_unknown(&self) {
        if let Some(broker) = self.broker.upgrade() {
            broker.mark_unknown_after(self.client_visible_phy_offset.load(Ordering::Acquire));
        }
    }

    /// Adapts the broker and the store to any role other than [`RaftRole::Leading`].
    fn follow(
        &mut self,
        role: RaftRole,
        term: u64,
        leader: Option<u64>,
    ) -> Result<(), RaftMemberError> {
        if self.leader_term.take().is_some() {
            self.step_down(match role {
                RaftRole::Removed => RoleAfterStepDown::Undecided,
                _ => RoleAfterStepDown::Slave(self.broker_id()),
            });
        }
        self.set_non_leader_role(role, term, leader);

        // Switch the store to follower mode last. The switch waits for the thread that is writing
        // the log, and that thread may be blocked on a hanging disk.
        if role != RaftRole::Elected {
            self.store
                .start_dispatching_from_log()
                .map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Sets the broker's role while its Raft member is not the leader.
    fn set_non_leader_role(&self, role: RaftRole, term: u64, leader: Option<u64>) {
        let Some(broker) = self.broker.upgrade() else {
            return;
        };

        let leadership = Leadership::of(&broker);
        let term = term.max(1);
        let is_undecided = broker.node.role.role() == role::ReplicaRole::Undecided;

        // The broker gets no role if its member was removed from the group, or if it has not
        // learned of any leader yet.
        if role == RaftRole::Removed || (is_undecided && leader.is_none()) {
            return leadership.withdraw(term);
        }

        let master = MasterAddress {
            address: leader.and_then(|id| self.peers.address(id)),
            ha_address: None,
        };
        leadership.follow(self.broker_id(), term, Some(master));
    }

    fn broker_id(&self) -> i64 {
        i64::try_from(self.id).unwrap_or(i64::MAX)
    }

    fn step_down(&self, next: RoleAfterStepDown) {
        self.store.close_gate();
        if let Some(broker) = self.broker.upgrade() {
            Leadership::of(&broker)
                .step_down(next, self.client_visible_phy_offset.load(Ordering::Acquire));
        }
    }

    /// Restores the broker's role after the group's thread has hung. If the watchdog took the role
    /// away during the hang, the broker gets the current role of its Raft member.
    fn restore_role_after_hang(&mut self) -> Result<(), RaftMemberError> {
        let has_stepped_down = std::mem::take(&mut *self.watchdog.lock_step_down_flag());
        if !has_stepped_down {
            return Ok(());
        }

        if let Some(leader_term) = &mut self.leader_term {
            leader_term.is_master = false;
            // This member is still the Raft leader. Make the store refuse new messages by closing
            // its *gate*. `try_become_master` makes the broker master again only after all appended
            // entries are committed and have become part of the broker's state.
            self.store.close_gate();
            self.try_become_master();
            return Ok(());
        }
        let state = self.member.role();
        self.follow(state.role, state.term, state.leader)
    }

    /// Tells the Raft member whether the store accepts appends. Logs any change in the member's
    /// eligibility to lead.
    fn check_disk(&mut self) {
        let has_space = self
            .commit_log_health
            .accepts_appends(CommitLogHealthSample::of(&self.store), Instant::now());

        // A broker with a stuck event loop cannot accept messages, so it must not lead. Report that
        // to the Raft member in the same way as a full disk.
        let event_loop_stall = self
            .broker
            .upgrade()
            .and_then(|broker| EventLoopStall::of(&broker));

        // The same applies to a broker that must wait for a repair before it becomes master.
        if self.is_promotion_awaiting_repair {
            let report = self.store.corruption_report();
            self.is_promotion_awaiting_repair = !report.awaiting_repair.is_empty();
        }
        let can_serve = event_loop_stall.is_none() && !self.is_promotion_awaiting_repair;
        self.member.set_has_space(has_space && can_serve);

        let ineligibility = self.member.ineligibility();
        if ineligibility == self.ineligibility {
            return;
        }
        self.ineligibility = ineligibility;
        self.is_status_stale = true;
        match ineligibility {
            // The Raft member cannot distinguish a broker that cannot serve from a full log.
            Some(LeaderIneligibility::NoRoom) if has_space && !can_serve => {
                let why = if self.is_promotion_awaiting_repair {
                    "its log awaits a repair"
                } else {
                    "an event loop is stuck"
                };
                tracing::warn!(%why, "this member cannot be leader now");
            }
            Some(why) => tracing::warn!(%why, "this member cannot be leader now"),
            None => tracing::info!("this member can be leader again"),
        }
    }

    /// If this member leads, makes the broker the master of its group, but only once all messages
    /// from earlier leaders have been dispatched to their queues.
    fn try_become_master(&mut self) {
        let Some(LeaderTerm { term, is_master }) = self.leader_term else {
            return;
        };

        // Open the store's *gate*, so that the store accepts appends in this term.
        if !self.store.gate_is_open() && self.store.open_gate(term).is_err() {
            // Some messages of earlier leaders are not in their queues yet.
            return;
        }
        if is_master {
            return;
        }

        let Some(broker) = self.broker.upgrade() else {
            return;
        };

        // This thread must not wait for a repair, because the other members need its votes.
        self.is_promotion_awaiting_repair = broker.state_log.would_wait_for_repair();
        if self.is_promotion_awaiting_repair {
            return;
        }

        self.leader_term = Some(LeaderTerm {
            term,
            is_master: true,
        });
        let leadership = Leadership::of(&broker);
        leadership.lead(leadership.prepare(), term);
    }

    /// On a follower, sets the master address to the leader's main address, once the leader has
    /// announced that address in its handshake. The follower needs the address to forward offset
    /// commits from consumers.
    fn update_master_address(&self) {
        let Some(broker) = self.broker.upgrade() else {
            return;
        };
        let broker_role = broker.node.role.current();
        if broker_role.role != role::ReplicaRole::Slave || broker_role.master.address.is_some() {
            return;
        }

        let Some(leader) = self.member.role().leader else {
            return;
        };
        if let Some(address) = self.peers.address(leader) {
            Leadership::of(&broker).update_master(|master| master.address = Some(address));
        }
    }

    /// Allows retention to delete the log entries that have been applied. If retention has deleted
    /// entries since the last call, the Raft member is notified, so that it can drop the
    /// memberships that it no longer needs.
    fn release_applied_entries(&mut self) -> Result<(), RaftMemberError> {
        let first_needed_index = self.member.applied_and_persisted_index();
        if first_needed_index != self.first_retained_index {
            self.first_retained_index = first_needed_index;
            if let Err(error) = self.store.allow_deletion_before(first_needed_index) {
                tracing::debug!(%error, "retention waits");
            }
        }

        let base_index = self.store.compacted_entry().index;
        if base_index != self.log_base_index {
            self.log_base_index = base_index;
            self.member.compacted()?;
        }
        Ok(())
    }

    /// Promotes a learner to a voter once the learner has nearly all log entries.
    fn promote_learners(&mut self, status: &RaftStatus) -> Result<(), RaftMemberError> {
        for learner in status.peers.iter().filter(|m| !m.voter) {
            let id = learner.id;
            match self.member.propose(RaftMembershipChange::Promote { id })? {
                Ok(index) => {
                    tracing::info!(
                        member = display_name(self.id, id),
                        index,
                        "a learner became a voter"
                    )
                }
                Err(why) => {
                    tracing::trace!(member = name_of(id), %why, "the learner is not a voter yet")
                }
            }
        }
        Ok(())
    }

    /// When an inactive member becomes active again, schedules a new registration of this leader
    /// with the name servers, [`REGISTER_AFTER`] later. The returning member may have registered as
    /// master, and the leader must overwrite that.
    fn register_after_peer_returns(&mut self, status: &RaftStatus) {
        let active_peers: BTreeSet<u64> = status
            .peers
            .iter()
            .filter(|m| m.is_recently_active)
            .map(|m| m.id)
            .collect();
        let now = Instant::now();
        if !active_peers.is_subset(&self.active_peers) {
            self.namesrv_registration_due_at = Some(now + REGISTER_AFTER);
        }
        self.active_peers = active_peers;

        let is_due = self
            .namesrv_registration_due_at
            .take_if(|due_at| *due_at <= now)
            .is_some();
        if is_due && let Some(broker) = self.broker.upgrade() {
            broker.node.registrar.register_all();
        }
    }

    /// Steps down after the member has failed. The broker still serves pulls, but accepts no
    /// messages.
    fn resign(&mut self) {
        self.leader_term = None;
        self.step_down(RoleAfterStepDown::Undecided);
    }
}

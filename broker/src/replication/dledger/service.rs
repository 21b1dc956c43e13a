//! The member of a dledger group inside a broker: the thread that runs [`RaftMember`] and carries
//! out its decisions.
//!
//! Each loop handles messages, new frames and ticks, writes the log once, and then sends. If
//! responses are waiting whose outcome became unknown, they are sent **before** the commit position
//! moves. Otherwise a client could get a success for a message whose place in the log was taken by
//! a message of another leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io};

use broker_core::BrokerState;
use broker_core::leadership::{Leadership, RoleAfterStepDown};
use broker_core::node::role;
use broker_core::node::role::MasterAddress;
use broker_core::node::settings::{DLedgerConfig, display_name, name_of};
use broker_raft::entry::{
    HardState, Membership, RaftEntryLog as _, RaftMemberDataLossState, RaftMembershipChange,
};
use broker_raft::gate::RaftProposalIndexAssigner;
use broker_raft::member::{
    LeaderIneligibility, RaftAdminRequestError, RaftMember, RaftMemberError, RaftPendingActions,
    RaftRole, RaftSettings, RaftStatus, TICK_MS, stall_timeout,
};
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

/// Limit of bytes that are appended and not committed; further sends are answered SYSTEM_BUSY.
const MAX_UNCOMMITTED_BYTES: u64 = 128 * 1024 * 1024;
/// If the thread could not run for a while (SIGSTOP, a disk that hangs), it makes up for this many
/// ticks at most.
const MAX_TICKS_AT_ONCE: u32 = 5;
/// Limit for the response to a request to the group's thread.
const DRIVER_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait of a leader that stops for a member that could take over.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of the check whether the group's thread hangs.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// Time after the return of a member until the leader registers again. A member that comes back may
/// have registered itself as master, and a 4.x name server accepts that.
const REGISTER_AFTER: Duration = Duration::from_secs(1);
/// A leader that no name server lists tries so often, in this interval, before it hands over.
const REGISTRATION_ATTEMPTS: u32 = 3;
const REGISTRATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type RaftDriverReplySender<T> = mpsc::Sender<T>;

enum RaftDriverEvent {
    Message(InboundRaftMessage),
    Lost(u64),
    TransportFailed,
    Retire,
    Transfer(
        Option<u64>,
        RaftDriverReplySender<Result<(), RaftAdminRequestError>>,
    ),
    Change(
        RaftMembershipChange,
        RaftDriverReplySender<Result<(), RaftAdminRequestError>>,
    ),
    Stop,
}

#[derive(Default)]
struct RaftDriverInbox {
    events: Mutex<RaftDriverEventQueue>,
    event_arrived: Notify,
}

/// Messages to the group's thread. The transport limits the bytes of each member's messages; other
/// events are rare.
#[derive(Default)]
struct RaftDriverEventQueue {
    queue: VecDeque<RaftDriverEvent>,
    has_pending_wakeup: bool,
    /// The thread has ended, and nothing takes events any more.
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

    /// Wakes the thread to look at frames or watermarks.
    fn wake(&self) {
        let mut events = self.events.lock();
        if !std::mem::replace(&mut events.has_pending_wakeup, true) {
            self.event_arrived.notify_one();
        }
    }

    fn close(&self) {
        let mut events = self.events.lock();
        events.closed = true;
        events.queue.clear();
    }

    /// Waits for an event, a wake-up or the next tick. The transport's tasks get to run in any case.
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

struct RaftTransportEventForwarder {
    inbox: Arc<RaftDriverInbox>,
    peers: Arc<RaftPeerIdentities>,
}

impl RaftTransportEventHandler for RaftTransportEventForwarder {
    fn on_message(&self, delivery: InboundRaftMessage) {
        self.inbox.push(RaftDriverEvent::Message(delivery));
    }

    fn on_peer_lost(&self, id: u64) {
        self.inbox.push(RaftDriverEvent::Lost(id));
    }

    fn on_failure(&self) {
        self.inbox.push(RaftDriverEvent::TransportFailed);
    }

    fn on_handshake(
        &self,
        caller: &RaftHandshakeMemberInfo,
    ) -> Result<(), RaftPeerSegmentSizeMismatch> {
        self.peers.record_handshake(caller)?;
        // The greeting may contain the leader's main address, which the group's thread may be
        // waiting for.
        self.inbox.wake();
        Ok(())
    }
}

/// Why the group's thread has ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RaftDriverError {
    /// The Raft member cannot go on.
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

/// What is read before the store is opened.
pub struct DLedgerStartupState {
    /// The directory of the log and of the state file.
    pub directory: PathBuf,
    /// A position up to which the log is committed.
    pub committed_phy_offset: u64,
    raft_state: Option<PersistedRaftState>,
    /// The log was restored from a backup, and no member has begun with it yet.
    pub is_restored_backup: bool,
    listener: runtime::net::UnregisteredTcpListener,
}

/// Reads the state file and binds the port, before the store is opened.
pub fn prepare(
    config: &DLedgerConfig,
    directory: PathBuf,
    bind: SocketAddr,
) -> io::Result<DLedgerStartupState> {
    debug_assert!(config.peers.contains_key(&config.self_id));
    let (listener, _) = remoting::listen::bind(bind)?;
    store::ensure_private_dir(&directory)?;
    let raft_state = RaftStateFile::load(&directory)?;
    let is_restored_backup = raft_state.is_none() && directory.join(store::RESTORED).exists();
    Ok(DLedgerStartupState {
        directory,
        committed_phy_offset: match &raft_state {
            Some(saved) => saved.committed_phy_offset,
            // Only committed entries are backed up.
            None if is_restored_backup => u64::MAX,
            None => 0,
        },
        is_restored_backup,
        raft_state,
        listener,
    })
}

impl DLedgerHandle {
    /// Starts the member's thread.
    pub fn start(
        broker: &Arc<BrokerState>,
        prepared: DLedgerStartupState,
        config: DLedgerConfig,
    ) -> io::Result<Self> {
        let store = Arc::clone(&broker.store);
        let flushed = broker.node.settings.raw_config.flush_disk_type
            == config::broker::FlushDiskType::SyncFlush;
        let inbox = Arc::new(RaftDriverInbox::default());
        let gate = Arc::new(RaftProposalIndexAssigner::new(MAX_UNCOMMITTED_BYTES));
        let waker = Arc::clone(&inbox);
        store.set_frame_append_hook(Arc::new(RaftEntryIndexAssigner {
            gate: Arc::clone(&gate),
            wake_raft_driver: Box::new(move || waker.wake()),
        }));
        let waker = Arc::clone(&inbox);
        store.on_watermark(Box::new(move |_| waker.wake()));
        let log = RaftCommitLog::new(Arc::clone(&store), flushed)?;
        let committed = prepared.committed_phy_offset.min(store.written_offset());
        let visible_phy_offset = Arc::new(AtomicU64::new(committed));
        let state_file = RaftStateFile::new(
            &prepared.directory,
            Arc::clone(&visible_phy_offset),
            Arc::clone(&store),
            flushed,
        );
        let election_timeout = broker.node.settings.election_timeout.duration();

        // The state file is in the directory of the log. If that was replaced, it lacks the votes and
        // the entries of the time in between.
        let may_have_lost_entries = prepared.raft_state.as_ref().is_some_and(|state| {
            store.was_log_replaced()
                || state.may_have_lost(store.last_shutdown(), store.written_offset())
        });
        let settings = RaftSettings {
            id: config.self_id,
            membership: Membership::of_voters(config.peers.iter().map(|(id, a)| (*id, a.clone()))),
            preferred_leader: config.preferred_leader,
            election_timeout,
            may_have_lost_entries,
            now_ms: u64::try_from(broker.node.clock.now_ms()).unwrap_or(0),
            election_timeout_seed: fastrand::u64(..),
        };
        let saved = prepared.raft_state.map(|saved| saved.hard_state);
        let begun = prepared
            .is_restored_backup
            .then(|| restored_state(&store, &settings.membership));
        let member = RaftMember::new(settings, saved.or(begun.flatten()), log, state_file, gate)
            .map_err(io::Error::other)?;
        // From now on the member has a state. If that is lost, it must not begin again.
        match fs::remove_file(prepared.directory.join(store::RESTORED)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let identity = RaftHandshakeMemberInfo {
            id: config.self_id,
            dledger_group: config.group.clone(),
            address: broker.node.address_for_brokers(),
            segment_size: store.segment_size(),
            sync_flush: flushed,
        };
        let peers = Arc::new(RaftPeerIdentities::new(identity.clone()));
        let runtime = runtime::task::current_thread_runtime()?;
        let transport = RaftPeerTransport::start(
            &runtime,
            identity,
            prepared.listener,
            Arc::new(RaftTransportEventForwarder {
                inbox: Arc::clone(&inbox),
                peers: Arc::clone(&peers),
            }),
            Arc::clone(&broker.node.tls),
        )?;
        let status = Arc::new(Mutex::new(None));
        let failure = Arc::new(Mutex::new(None));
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
            ineligibility: None,
            leader_term_and_is_master: None,
            active_peers: BTreeSet::new(),
            namesrv_registration_due_at: None,
            log_base_index: 0,
            first_retained_index: 0,
            is_status_stale: true,
        };
        let driver_failure = Arc::clone(&failure);
        let thread = runtime::thread::spawn("dledger", move || {
            let run = std::panic::AssertUnwindSafe(|| runtime.block_on(driver.run()));
            let reason = match std::panic::catch_unwind(run) {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(RaftDriverError::Member(Arc::new(error))),
                Err(_) => Some(RaftDriverError::Panicked),
            };
            if let Some(reason) = reason {
                tracing::error!(%reason, "this member of the dledger group stopped");
                *driver_failure.lock() = Some(reason);
                driver.resign();
            }
            driver.inbox.close();
            drop(runtime);
            driver.watchdog.end();
        })?;
        let watched = Arc::clone(&watchdog);
        let of = Arc::downgrade(broker);
        let watch = runtime::thread::spawn("dledger-watch", move || {
            while !watched.ended_within(WATCH_INTERVAL)
                && let Some(broker) = of.upgrade()
            {
                watch(&watched, &broker);
            }
        })?;
        Ok(Self {
            config,
            inbox,
            status,
            failure,
            watchdog,
            peers,
            store,
            threads: Mutex::new(vec![thread, watch]),
        })
    }

    fn ask<T>(&self, event: impl FnOnce(RaftDriverReplySender<T>) -> RaftDriverEvent) -> Option<T> {
        let (response, answered) = mpsc::channel();
        self.inbox.push(event(response));
        answered.recv_timeout(DRIVER_REQUEST_TIMEOUT).ok()
    }

    /// Asks for a transfer of the leadership, to the member with the most complete log if `to` is
    /// `None`.
    pub fn transfer(&self, to: Option<u64>) -> Result<(), RaftAdminRequestError> {
        self.ask(|response| RaftDriverEvent::Transfer(to, response))
            .unwrap_or(Err(RaftAdminRequestError::Busy))
    }

    /// Asks for one membership change.
    pub fn change(&self, change: RaftMembershipChange) -> Result<(), RaftAdminRequestError> {
        self.ask(|response| RaftDriverEvent::Change(change, response))
            .unwrap_or(Err(RaftAdminRequestError::Busy))
    }

    /// The state of the member, as last published by its thread.
    pub fn status(&self) -> Option<RaftStatus> {
        self.status.lock().clone()
    }

    /// The response to DLEDGER_STATUS (20101).
    pub fn report(&self) -> DLedgerStatus {
        let long = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let mut report = DLedgerStatus {
            group: self.config.group.clone(),
            self_id: name_of(self.config.self_id),
            commit_offset: long(self.store.confirm_offset()),
            last_offset: long(self.store.written_offset()),
            ..DLedgerStatus::default()
        };
        let Some(status) = self.status() else {
            return report;
        };
        report.term = long(status.role.term);
        report.commit_index = long(status.commit_index);
        report.applied_index = long(status.applied_index);
        report.last_index = long(status.last_index);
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
        let end = |index: u64| self.store.entry_end(index).ok().flatten();
        let ids = status
            .membership
            .voters
            .iter()
            .chain(&status.membership.learners);
        for &id in ids {
            let seen = status.peers.iter().find(|m| m.id == id);
            let (matched, active, sure, may_lead) = match seen {
                Some(m) => (
                    m.match_index,
                    m.is_recently_active,
                    m.may_vote_and_ack,
                    m.may_lead,
                ),
                None if id == status.id => {
                    let sure = status.data_loss_state == RaftMemberDataLossState::Recovered;
                    (
                        status.persisted_index,
                        true,
                        sure,
                        status.ineligibility.is_none(),
                    )
                }
                None => (0, false, false, false),
            };
            let flush = self.peers.flush(id).unwrap_or_default();
            let address = status.membership.addresses.get(&id);
            let behind = || {
                let reached = end(matched).unwrap_or(self.store.min_phy_offset());
                long(self.store.written_offset().saturating_sub(reached))
            };
            report.members.push(DLedgerMember {
                id: name_of(id),
                address: address.cloned().unwrap_or_default(),
                match_index: long(matched),
                recently_active: active,
                sure,
                may_lead,
                flush_disk_type: flush.to_owned(),
                voter: status.membership.voters.contains(&id),
                lag_bytes: behind(),
            });
        }
        report
    }

    /// Why this member is not ready: its group has no leader, or the member has not caught up.
    pub fn ready(&self) -> Result<(), DLedgerNotReadyReason> {
        if let Some(reason) = &*self.failure.lock() {
            return Err(DLedgerNotReadyReason::Failed(reason.clone()));
        }
        if self.watchdog.is_stalled() {
            return Err(DLedgerNotReadyReason::ThreadStalled);
        }
        match self.status() {
            None => Err(DLedgerNotReadyReason::Starting),
            Some(RaftStatus {
                ineligibility: Some(LeaderIneligibility::Stalled),
                ..
            }) => Err(DLedgerNotReadyReason::DiskStalled),
            Some(s) => match (s.role.role, s.data_loss_state) {
                (RaftRole::Seeking | RaftRole::Elected, _) => {
                    Err(DLedgerNotReadyReason::NoLeader {
                        voters: s.membership.voters.len(),
                        mismatch: self.peers.config_mismatch(),
                    })
                }
                (RaftRole::Removed, _) => Err(DLedgerNotReadyReason::Removed),
                (_, RaftMemberDataLossState::Recovered) => Ok(()),
                (..) => Err(DLedgerNotReadyReason::CatchingUp),
            },
        }
    }

    /// Hands the leadership to a member that a name server lists, while none lists this leader.
    pub(crate) async fn watch_registration(&self, broker: &BrokerState) {
        let mut attempts = 0;
        loop {
            tokio::time::sleep(REGISTRATION_CHECK_INTERVAL).await;
            let Some(successor) = self.registered_successor(broker).await else {
                attempts = 0;
                continue;
            };
            // A name server that has just come back may only have heard of the other one first.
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

    /// Prepares a stop: this member does not become leader any more, and if it is the leader, it
    /// transfers the leadership so that the others need no election. Blocks until that is done or
    /// `limit` has passed.
    pub fn retire(&self, limit: Duration) {
        self.inbox.push(RaftDriverEvent::Retire);
        let leads = |s: &RaftStatus| matches!(s.role.role, RaftRole::Leading | RaftRole::Elected);
        let alone = |s: &RaftStatus| s.membership.voters.len() < 2;
        let began = Instant::now();
        while let Some(status) = self.status().filter(|s| leads(s) && !alone(s)) {
            let mut others = status.peers.iter();
            let has_successor =
                others.any(|m| m.voter && m.is_recently_active && m.may_vote_and_ack && m.may_lead);
            let waited = began.elapsed();
            if waited >= limit || !has_successor && waited >= SUCCESSOR_TIMEOUT {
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

/// The state of a member whose log was restored. It has no votes, and it may lack entries that
/// other members have restored. So it is like a member with an empty volume: the new group needs
/// all its members once, and the one with the longest log wins. `None` if the log is empty.
fn restored_state(store: &MessageStore, conf: &Membership) -> Option<HardState> {
    let last = store.last_entry();
    (last.index > 0).then(|| HardState {
        term: last.term,
        vote: 0,
        commit: last.index,
        data_loss_state: RaftMemberDataLossState::Empty,
        incarnation: 0,
        memberships_by_start_index: vec![(0, conf.clone())],
    })
}

/// While the group's thread hangs, the others elect another leader. So this broker must not stay
/// master, above all not at the name servers. This runs on a thread of its own, because a disk that
/// hangs may block any other thread.
fn watch(watchdog: &RaftDriverWatchdog, broker: &BrokerState) {
    if !watchdog.is_stalled() {
        return;
    }
    let mut deposed = watchdog.deposed();
    if broker.node.role.role() != role::ReplicaRole::Master {
        return;
    }
    *deposed = true;
    tracing::warn!(
        "the thread of this dledger member hangs, most likely because of its disk: it is no longer treated as leader"
    );
    Leadership::of(broker).step_down(RoleAfterStepDown::Undecided, 0);
}

struct RaftDriver {
    broker: Weak<BrokerState>,
    store: Arc<MessageStore>,
    inbox: Arc<RaftDriverInbox>,
    status: Arc<Mutex<Option<RaftStatus>>>,
    /// The position up to which clients see the log.
    client_visible_phy_offset: Arc<AtomicU64>,
    peers: Arc<RaftPeerIdentities>,
    /// `dLegerPeers`: addresses of members whose address is not in the log.
    configured_peers: BTreeMap<u64, String>,
    transport: RaftPeerTransport,
    id: u64,
    member: RaftMember<RaftCommitLog, RaftStateFile>,
    watchdog: Arc<RaftDriverWatchdog>,
    commit_log_health: CommitLogHealthMonitor,
    /// Why this member must not lead, as last logged.
    ineligibility: Option<LeaderIneligibility>,
    /// The term in which this member leads, and whether the broker has become master for it.
    leader_term_and_is_master: Option<(u64, bool)>,
    /// Members from which this leader got a message recently.
    active_peers: BTreeSet<u64>,
    namesrv_registration_due_at: Option<Instant>,
    log_base_index: u64,
    /// The first entry that retention must keep, as last reported to the store.
    first_retained_index: u64,
    /// Role or membership have changed since the last published status.
    is_status_stale: bool,
}

impl RaftDriver {
    /// Blocks its thread between the waits for events, for example to sync the hard state.
    async fn run(&mut self) -> Result<(), RaftMemberError> {
        let tick = Duration::from_millis(TICK_MS);
        let conf = self.member.status().membership;
        self.connect(&conf);
        let mut next = Instant::now() + tick;
        let mut timer = pin!(sleep_until(next));
        loop {
            if timer.deadline() != next {
                timer.as_mut().reset(next);
            }
            let events = self.inbox.take(timer.as_mut()).await;
            for event in events {
                match event {
                    RaftDriverEvent::Message(m) => self.member.step(m.message, &m.entry_bytes)?,
                    RaftDriverEvent::Lost(id) => self.member.peer_lost(id),
                    RaftDriverEvent::TransportFailed => {
                        let why = "the connections to the other members panicked; see the log";
                        return Err(RaftMemberError::State(why));
                    }
                    RaftDriverEvent::Retire => self.member.retire()?,
                    RaftDriverEvent::Transfer(to, response) => {
                        let to = to.or_else(|| self.member.successor());
                        let done = to.map_or(Err(RaftAdminRequestError::NotLeader), |to| {
                            self.member.transfer(to)
                        });
                        let _ = response.send(done);
                    }
                    RaftDriverEvent::Change(change, response) => {
                        let done = self.member.propose(change)?.map(|_| ());
                        let _ = response.send(done);
                    }
                    RaftDriverEvent::Stop => return Ok(()),
                }
                self.process_output().await?;
            }
            self.member.propose_pending()?;
            let mut ticks = 0;
            while next <= Instant::now() && ticks < MAX_TICKS_AT_ONCE {
                self.look_at_disk();
                self.member.tick()?;
                next += tick;
                ticks += 1;
            }
            if ticks == MAX_TICKS_AT_ONCE {
                next = Instant::now() + tick;
            }
            self.process_output().await?;
            self.watchdog.beat();
            self.restore_role()?;
            let changed = std::mem::take(&mut self.is_status_stale);
            if ticks > 0 {
                self.compact()?;
            }
            if ticks > 0 || changed {
                let status = self.member.status();
                if self.leader_term_and_is_master.is_some() && ticks > 0 {
                    self.promote(&status)?;
                    self.reregister(&status);
                }
                *self.status.lock() = Some(status);
            }
        }
    }

    /// Writes the log and carries out decisions until there are none left.
    async fn process_output(&mut self) -> Result<(), RaftMemberError> {
        loop {
            self.store.drive();
            if let Some(reason) = self.store.poisoned() {
                return Err(RaftMemberError::Io(io::Error::other(reason)));
            }
            self.member.persisted()?;
            let out = self.member.take_output();
            let has_messages = !out.messages.is_empty();
            let again = has_messages || out.new_commit.is_some() || out.new_role.is_some();
            self.act(out)?;
            if has_messages {
                // The transport sends them before the next write, which may be slow.
                tokio::task::yield_now().await;
            }
            if !again {
                return Ok(());
            }
        }
    }

    fn act(&mut self, out: RaftPendingActions) -> Result<(), RaftMemberError> {
        if out.truncated_phy_offset.is_some() {
            self.mark_pending_unknown();
        }
        self.is_status_stale |= out.new_role.is_some() || out.new_membership.is_some();
        if let Some(role) = out.new_role {
            match role.role {
                RaftRole::Leading => {
                    if self.leader_term_and_is_master.map(|(term, _)| term) != Some(role.term) {
                        self.leader_term_and_is_master = Some((role.term, false));
                    }
                }
                _ => self.follow(role.role, role.term, role.leader)?,
            }
            let own = display_name(self.id, self.id);
            let term = role.term;
            match (role.role, role.leader) {
                (RaftRole::Leading, _) => tracing::info!("{own} leads the group in term {term}"),
                (RaftRole::Elected, _) => tracing::info!("{own} is elected in term {term}"),
                (RaftRole::Removed, _) => tracing::info!("{own} is not a member of the group"),
                (_, Some(leader)) => {
                    let leader = display_name(self.id, leader);
                    tracing::info!("{own} follows {leader} in term {term}");
                }
                (_, None) => tracing::info!("{own} waits for an election in term {term}"),
            }
        }
        if out.was_log_reset
            && let Some(broker) = self.broker.upgrade()
        {
            broker.metadata_sync.set_filling(true);
        }
        if let Some(position) = out.new_commit.map(|commit| commit.end_phy_offset)
            && position
                > self
                    .client_visible_phy_offset
                    .fetch_max(position, Ordering::AcqRel)
        {
            self.store.advance_confirm(position);
        }
        if let Some(conf) = out.new_membership {
            self.connect(&conf);
        }
        self.become_master();
        self.update_master_address();
        for message in out.messages {
            let log = self.member.log();
            let sent = self.transport.send(&message, |bytes| {
                message.entries.iter().try_for_each(|e| log.read(e, bytes))
            });
            let sent = sent.unwrap_or_else(|error| {
                // Retention has deleted the entries meanwhile, or a read failed. The follower will
                // learn where the log begins now.
                tracing::warn!(%error, member = display_name(self.id, message.to), "entries were not sent");
                false
            });
            if !sent && !message.entries.is_empty() {
                self.member.peer_lost(message.to);
            }
        }
        Ok(())
    }

    fn connect(&self, conf: &Membership) {
        let mut peers = BTreeMap::new();
        for id in conf.voters.iter().chain(&conf.learners) {
            if let Some(address) = conf
                .addresses
                .get(id)
                .or_else(|| self.configured_peers.get(id))
            {
                peers.insert(*id, address.clone());
            }
        }
        if !peers.contains_key(&self.id) {
            // This member does not belong to the group, or not yet. The configured members know
            // more.
            peers = self.configured_peers.clone();
        }
        self.transport.set_peers(&peers);
    }

    /// Answers the sends that are not committed with "outcome unknown".
    fn mark_pending_unknown(&self) {
        if let Some(broker) = self.broker.upgrade() {
            broker.mark_unknown_behind(self.client_visible_phy_offset.load(Ordering::Acquire));
        }
    }

    fn follow(
        &mut self,
        role: RaftRole,
        term: u64,
        leader: Option<u64>,
    ) -> Result<(), RaftMemberError> {
        if self.leader_term_and_is_master.take().is_some() {
            self.step_down(match role {
                RaftRole::Removed => RoleAfterStepDown::Undecided,
                _ => RoleAfterStepDown::Slave(self.broker_id()),
            });
        }
        self.set_non_leader_role(role, term, leader);
        // This comes last, because it waits for the thread that is writing, which may itself wait
        // for a disk that hangs.
        if role != RaftRole::Elected {
            self.store.follow_log().map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Sets the role of the broker when its member does not lead.
    fn set_non_leader_role(&self, role: RaftRole, term: u64, leader: Option<u64>) {
        let Some(broker) = self.broker.upgrade() else {
            return;
        };
        let leadership = Leadership::of(&broker);
        let term = term.max(1);
        let is_undecided = broker.node.role.role() == role::ReplicaRole::Undecided;
        if role == RaftRole::Removed || is_undecided && leader.is_none() {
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

    /// If the broker lost its role while the thread hung, sets the role that it has now.
    fn restore_role(&mut self) -> Result<(), RaftMemberError> {
        if !std::mem::take(&mut *self.watchdog.deposed()) {
            return Ok(());
        }
        if let Some((_, is_published)) = &mut self.leader_term_and_is_master {
            *is_published = false;
            // It opens again when all that was appended is committed, and so part of the state.
            self.store.close_gate();
            self.become_master();
            return Ok(());
        }
        let now = self.member.role();
        self.follow(now.role, now.term, now.leader)
    }

    fn look_at_disk(&mut self) {
        let room = self
            .commit_log_health
            .accepts_appends(CommitLogHealthSample::of(&self.store), Instant::now());
        self.member.set_has_space(room);
        let ineligibility = self.member.ineligibility();
        if ineligibility == std::mem::replace(&mut self.ineligibility, ineligibility) {
            return;
        }
        self.is_status_stale = true;
        match ineligibility {
            Some(why) => tracing::warn!(%why, "this member cannot be leader now"),
            None => tracing::info!("this member can be leader again"),
        }
    }

    /// Makes the broker the master of its group when all messages of earlier leaders are in their
    /// queues.
    fn become_master(&mut self) {
        let Some((term, is_published)) = self.leader_term_and_is_master else {
            return;
        };
        if !self.store.gate_is_open() && self.store.open_gate(term).is_err() {
            // Some of them are not in their queues yet.
            return;
        }
        if is_published {
            return;
        }
        let Some(broker) = self.broker.upgrade() else {
            return;
        };
        self.leader_term_and_is_master = Some((term, true));
        let leadership = Leadership::of(&broker);
        leadership.lead(leadership.prepare(), term);
    }

    /// A follower sends offsets that were committed to it to the leader's main address, which the
    /// leader sends in its greeting.
    fn update_master_address(&self) {
        let Some(broker) = self.broker.upgrade() else {
            return;
        };
        let now = broker.node.role.current();
        if now.role != role::ReplicaRole::Slave || now.master.address.is_some() {
            return;
        }
        let Some(leader) = self.member.role().leader else {
            return;
        };
        if let Some(address) = self.peers.address(leader) {
            Leadership::of(&broker).update_master(|known| known.address = Some(address));
        }
    }

    /// Lets retention delete entries that are applied. When it has deleted some, the member drops
    /// old configurations.
    fn compact(&mut self) -> Result<(), RaftMemberError> {
        let needed = self.member.compactable();
        if needed != self.first_retained_index {
            self.first_retained_index = needed;
            if let Err(error) = self.store.allow_deletion_before(needed) {
                tracing::debug!(%error, "retention waits");
            }
        }
        let base = self.store.compacted_entry().index;
        if base != self.log_base_index {
            self.log_base_index = base;
            self.member.compacted()?;
        }
        Ok(())
    }

    /// Makes a learner a voter when it has nearly all entries.
    fn promote(&mut self, status: &RaftStatus) -> Result<(), RaftMemberError> {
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

    /// Registers with the name servers some time after a member came back ([`REGISTER_AFTER`]).
    fn reregister(&mut self, status: &RaftStatus) {
        let active: BTreeSet<u64> = status
            .peers
            .iter()
            .filter(|m| m.is_recently_active)
            .map(|m| m.id)
            .collect();
        let now = Instant::now();
        if !active.is_subset(&self.active_peers) {
            self.namesrv_registration_due_at = Some(now + REGISTER_AFTER);
        }
        self.active_peers = active;
        if self
            .namesrv_registration_due_at
            .take_if(|at| *at <= now)
            .is_some()
            && let Some(broker) = self.broker.upgrade()
        {
            broker.node.registrar.register_all();
        }
    }

    /// The member cannot continue: its broker still serves pulls, but accepts no sends.
    fn resign(&mut self) {
        self.leader_term_and_is_master = None;
        self.step_down(RoleAfterStepDown::Undecided);
    }
}

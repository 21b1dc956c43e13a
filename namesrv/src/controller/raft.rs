//! The thread that drives the controller's Raft member, and does all of its file I/O.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker_raft::entry::{Membership, RaftEntryKind, RaftEntryLog as _};
use broker_raft::gate::RaftProposalGate;
use broker_raft::member::{
    LEADERLESS_ELECTION_TICKS, RaftMember, RaftMemberError, RaftRole, RaftSettings, TICK_MS,
    ticks_in,
};
use broker_raft::message::{RaftPeerMessage, RaftPeerMessageType};
use bytes::Bytes;
use protocol::controller::BrokerGroupState;
use remoting::LogThrottle;
use runtime::sync::mpsc::{Receiver, RecvTimeoutError};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::leadership::ControllerLeaderState;
use super::log::{self, ControllerRaftLog, ControllerStoreError, HardStateFile};
use super::settings::ControllerSettings;
use super::state::SharedLeadership;
use super::transport::{self, RaftThreadEvent};

const TICK: Duration = Duration::from_millis(TICK_MS);
/// A follower considers the leader lost when the leader has been silent for this fraction of the
/// election timeout. The controller can afford a shorter wait than the brokers of a dledger group,
/// because a needless election among the name servers interrupts no client.
const LEADER_SILENCE: f64 = 0.4;
/// When the Raft log has more entries than this, the leader appends the table of broker groups
/// again, so that compaction can drop all earlier entries. Otherwise the log would keep growing,
/// because each election adds an empty entry.
const MAX_LOG_ENTRIES: usize = 32;
/// How long to wait before a failed Raft member is restarted from its files.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

#[derive(PartialEq, Eq)]
enum PauseEnd {
    TimeIsUp,
    StopRequested,
}

/// Discards events until `pause` has passed, or until the thread is asked to stop.
fn discard_events_for(pause: Duration, events: &Receiver<RaftThreadEvent>) -> PauseEnd {
    let ends_at = Instant::now() + pause;
    while let Some(remaining) = ends_at.checked_duration_since(Instant::now()) {
        if let Ok(RaftThreadEvent::Stop) | Err(RecvTimeoutError::Disconnected) =
            events.recv_timeout(remaining)
        {
            return PauseEnd::StopRequested;
        }
    }
    PauseEnd::TimeIsUp
}

/// Publishes that this name server neither leads nor follows, and wakes the waiting requests so
/// that they fail.
fn give_up_roles(shared: &SharedLeadership) {
    let mut state = shared.state.lock();
    state.followed_leader_id = None;
    state.leadership = None;
    drop(state);
    shared.raft_loop_iteration_ended.notify_waiters();
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RaftDriverError {
    #[error(transparent)]
    Store(#[from] ControllerStoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Member(RaftMemberError),
}

impl From<RaftMemberError> for RaftDriverError {
    fn from(error: RaftMemberError) -> Self {
        match error {
            RaftMemberError::Io(error) => Self::Io(error),
            other => Self::Member(other),
        }
    }
}

pub(super) struct ControllerRaftDriver {
    settings: Arc<ControllerSettings>,
    shared: Arc<SharedLeadership>,
    /// The queue of outgoing messages for each other name server.
    outbox_by_peer_id: BTreeMap<u64, mpsc::Sender<Bytes>>,
    member: RaftMember<ControllerRaftLog, HardStateFile>,
    proposal_gate: Arc<RaftProposalGate>,
    /// Ticks since the last message of the leader.
    leader_silent_ticks: u64,
}

impl ControllerRaftDriver {
    /// Loads the log and the hard state from disk, and creates the Raft member. `outboxes` has the
    /// queue of outgoing messages for each other name server.
    pub(super) fn open(
        settings: Arc<ControllerSettings>,
        shared: Arc<SharedLeadership>,
        outboxes: BTreeMap<u64, mpsc::Sender<Bytes>>,
    ) -> Result<Self, RaftDriverError> {
        let (log, hard_state_file, hard_state) =
            log::open(&settings.directory, settings.identity())?;
        if let Some(path) = &log.corrupted_path {
            let _ = shared.repaired_file.set(path.clone());
        }

        // The proposal gate admits new entries to the log. It needs no limit on uncommitted data,
        // because only one entry is in flight at a time.
        let proposal_gate = Arc::new(RaftProposalGate::new(u64::MAX));
        let raft_settings = RaftSettings {
            id: settings.raft_id,
            // The membership holds only ids. The members' addresses stay empty here, because
            // addresses are always taken from the configuration.
            membership: Membership::of_voters(settings.peers.keys().map(|id| (*id, String::new()))),
            preferred_leader: None,
            election_timeout: settings.election_timeout.duration(),
            may_have_lost_entries: false,
            now_ms: runtime::time::unix_ms().unsigned_abs(),
            election_timeout_seed: fastrand::u64(..),
        };
        let mut member = RaftMember::new(
            raft_settings,
            hard_state,
            log,
            hard_state_file,
            Arc::clone(&proposal_gate),
        )?;

        if settings.peers.len() == 1 {
            // A single name server can only elect itself. Tick through the longest possible
            // election timeout now, so that the name server leads without a delay.
            for _ in 0..2 * LEADERLESS_ELECTION_TICKS {
                member.tick()?;
            }
        }

        Ok(Self {
            settings,
            shared,
            outbox_by_peer_id: outboxes,
            member,
            proposal_gate,
            leader_silent_ticks: 0,
        })
    }

    /// Drives the Raft member until a `Stop` event arrives. If the member fails, for example on a
    /// full disk, this function pauses and then reopens the member from its files, as a new process
    /// would.
    pub(super) fn run(self, events: &Receiver<RaftThreadEvent>) {
        let settings = Arc::clone(&self.settings);
        let shared = Arc::clone(&self.shared);
        let outboxes = self.outbox_by_peer_id.clone();
        let mut failure_log_throttle = LogThrottle::default();

        let mut driver_or_open_error = Ok(self);
        loop {
            let outcome = driver_or_open_error.and_then(|mut driver| driver.serve(events));

            // The member has stopped or failed.
            give_up_roles(&shared);

            let Err(error) = outcome else { return };
            if failure_log_throttle.record_failure(Instant::now(), &error.to_string()) {
                let directory = settings.directory.display();
                tracing::error!(
                    "controller: cannot take part, and tries again: {directory}: {error}"
                );
            }

            if discard_events_for(RESTART_PAUSE, events) == PauseEnd::StopRequested {
                return;
            }
            driver_or_open_error =
                Self::open(Arc::clone(&settings), Arc::clone(&shared), outboxes.clone());
        }
    }

    /// Feeds events and ticks to the Raft member, until the member is stopped or fails.
    fn serve(&mut self, events: &Receiver<RaftThreadEvent>) -> Result<(), RaftDriverError> {
        let mut next_tick = Instant::now();
        loop {
            match events.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                Ok(RaftThreadEvent::Message(message, frames, _permit)) => {
                    self.step(*message, &frames)?
                }
                Ok(RaftThreadEvent::PeerLost(id)) => self.member.peer_lost(id),
                Ok(RaftThreadEvent::Wake) | Err(RecvTimeoutError::Timeout) => {}
                Ok(RaftThreadEvent::Stop) | Err(RecvTimeoutError::Disconnected) => {
                    return Ok(());
                }
            }

            let now = Instant::now();
            if now >= next_tick {
                // Do not catch up on missed ticks. Otherwise a pause of this process would look
                // like silence of the other name servers, and cause an election.
                next_tick = now + TICK;
                self.tick()?;
            }

            self.finish_round()?;
        }
    }

    fn tick(&mut self) -> Result<(), RaftMemberError> {
        self.leader_silent_ticks += 1;
        let max_silence = self
            .settings
            .election_timeout
            .duration()
            .mul_f64(LEADER_SILENCE);

        if let Some(leader) = self.member.role().leader
            && leader != self.settings.raft_id
            && self.leader_silent_ticks >= ticks_in(max_silence)
        {
            self.member.peer_lost(leader);
        }

        self.member.tick()
    }

    fn step(&mut self, message: RaftPeerMessage, frames: &[u8]) -> Result<(), RaftMemberError> {
        self.record_heartbeat_ack(&message);

        let from = message.from;
        self.member.step(message, frames)?;
        if self.member.role().leader == Some(from) {
            self.leader_silent_ticks = 0;
        }
        Ok(())
    }

    /// Extends the leader's lease if `message` acknowledges one of its heartbeats.
    fn record_heartbeat_ack(&self, message: &RaftPeerMessage) {
        // Ignore a sender that is recovering from data loss. Such a sender may have voted in a
        // later term and then forgotten that vote. Its response therefore does not prove that this
        // member is still the leader.
        if message.kind != RaftPeerMessageType::HeartbeatResponse || message.is_sender_recovering {
            return;
        }

        // The response echoes the heartbeat's context, which holds the time at which the heartbeat
        // was sent (see `send`).
        let Ok(timestamp) = <[u8; 8]>::try_from(message.context.as_slice()) else {
            return;
        };
        let sent_at = Duration::from_micros(u64::from_be_bytes(timestamp));

        if let Some(leader) = &mut self.shared.state.lock().leadership
            && leader.term == message.term
            && sent_at <= self.shared.now()
        {
            leader.confirm(message.from, sent_at);
        }
    }

    /// Publishes the state, proposes changes, sends messages and syncs the log. Repeats these steps
    /// until all log entries are durable.
    fn finish_round(&mut self) -> Result<(), RaftDriverError> {
        loop {
            self.publish()?;
            self.propose()?;

            // Send the messages before syncing, so that the followers and the leader write their
            // logs in parallel. This is safe, because the Raft member holds back an acknowledgement
            // until the acknowledged entries are durable.
            for message in self.member.take_output().messages {
                self.send(message);
            }

            let applied = self.member.applied_and_persisted_index();
            let log = self.member.log_mut();
            log.compact(applied);
            if log.persisted() == log.last_index() {
                return Ok(());
            }
            log.sync()?;
            self.member.persisted()?;
        }
    }

    /// Publishes this member's Raft role and the committed table of broker groups to the tasks that
    /// serve requests, and wakes those tasks. Also counts the elections of masters, and logs what
    /// has changed.
    fn publish(&mut self) -> Result<(), RaftDriverError> {
        let raft_status = self.member.role();
        let applied_index = self.member.applied_and_persisted_index();
        let is_leading = raft_status.role == RaftRole::Leading;
        let followed_leader_id = raft_status
            .leader
            .filter(|leader| *leader != self.settings.raft_id);

        let mut state = self.shared.state.lock();
        let newly_followed_id =
            followed_leader_id.filter(|id| Some(*id) != state.followed_leader_id);
        state.term = raft_status.term;
        state.followed_leader_id = followed_leader_id;

        // `leadership` is valid for one term. Drop it if this member no longer leads in that term,
        // and create it if this member has begun to lead.
        let ended_leadership = state
            .leadership
            .take_if(|leadership| !is_leading || leadership.term != raft_status.term);
        let starts_leading = is_leading && state.leadership.is_none();
        if starts_leading {
            // The member is `Leading` only once all entries of earlier terms are committed, so the
            // last table in its log is the committed one.
            state.leadership = Some(ControllerLeaderState::new(
                raft_status.term,
                self.member.log().last_table()?,
                self.settings.peers.len(),
                self.settings.election_timeout,
                self.shared.now(),
            ));
        }

        // If the table that this leader has proposed is now committed, adopt that table. Each row
        // of the table describes a broker group.
        let changed_rows = match &mut state.leadership {
            Some(leadership) => leadership.adopt_proposal_if_committed(applied_index),
            None => Vec::new(),
        };
        count_master_elections(&mut state.master_elections_by_reason, &changed_rows);

        drop(state);
        self.shared.raft_loop_iteration_ended.notify_waiters();

        // Log only after the lock has been released.
        if ended_leadership.is_some() {
            tracing::info!("controller: no longer the leader");
        }
        if starts_leading {
            tracing::info!("controller: leader in term {}", raft_status.term);
        }
        if let Some(leader) = newly_followed_id.and_then(|id| self.settings.peers.get(&id)) {
            tracing::info!("controller: follows {leader} in term {}", raft_status.term);
        }
        for (old_row, row) in &changed_rows {
            log_change(old_row.as_ref(), row);
        }
        Ok(())
    }

    /// Appends a new version of the table of broker groups to the Raft log, as one entry. The new
    /// version includes the *staged* changes, which are the changes that wait to be proposed. Does
    /// nothing if this member does not lead, or if an earlier entry is not committed yet.
    ///
    /// Without staged changes, an entry is appended only if the log needs compaction. Each entry
    /// holds the whole table, so a new entry lets the log drop the older ones.
    fn propose(&mut self) -> Result<(), RaftDriverError> {
        // The proposal gate admits new entries to the log. It is open only while this member may
        // append entries.
        if self.proposal_gate.check().is_err() {
            return Ok(());
        }

        let log = self.member.log_mut();
        let index = log.last_index() + 1;
        let needs_compaction = log.entry_count() > MAX_LOG_ENTRIES;

        let (term, table_json) = {
            let mut state = self.shared.state.lock();
            let Some(leadership) = &mut state.leadership else {
                return Ok(());
            };
            let term = leadership.term;
            let Some(table) = leadership.propose(index, needs_compaction) else {
                return Ok(());
            };
            (term, serde_json::to_string(table).map_err(io::Error::from)?)
        };

        // Register the entry with the gate, and hand its content to the log. The member then takes
        // the entry from the gate and appends it.
        let kind = RaftEntryKind::Tables;
        let length = table_json.len() as u32;
        let registration =
            self.proposal_gate
                .register_frame_as(term, index, kind, log.end(), length);
        log.set_proposed_content(table_json);
        self.member.propose_pending()?;

        // `leadership.propose` has made the leader wait for the entry at `index` to be committed.
        // If the table was not appended, another entry will get that index, and the leader would
        // wrongly conclude from its commit that the table is committed. So return an error, which
        // restarts the member and discards the proposal.
        let is_appended = registration.is_ok() && self.member.log().term(index) == Some(term);
        if !is_appended {
            return Err(RaftMemberError::State("the leader could not append an entry").into());
        }
        Ok(())
    }

    /// Queues a message for the peer that it is addressed to. If the queue is full, the message is
    /// dropped, and Raft will retry.
    fn send(&self, mut message: RaftPeerMessage) {
        // Put the current time into the heartbeat's context, which the follower echoes. The
        // leader's lease is then measured from the time of sending, not from the time of the
        // response.
        if message.kind == RaftPeerMessageType::Heartbeat && message.context.is_empty() {
            let now_us = u64::try_from(self.shared.now().as_micros()).unwrap_or(u64::MAX);
            message.context = now_us.to_be_bytes().to_vec();
        }

        if let Some(outbox) = self.outbox_by_peer_id.get(&message.to)
            && let Ok(permit) = outbox.try_reserve()
            && let Ok(body) = transport::encode(&message, self.member.log())
        {
            permit.send(body);
        }
    }
}

/// Adds the master elections among `changed_rows` to `counts_by_reason`. Each item of
/// `changed_rows` is the old and the new state of a broker group.
fn count_master_elections(
    counts_by_reason: &mut BTreeMap<String, u64>,
    changed_rows: &[(Option<BrokerGroupState>, BrokerGroupState)],
) {
    for (old_row, row) in changed_rows {
        let has_elected_master = match old_row {
            // Each election starts a new epoch.
            Some(old_row) => old_row.epoch != row.epoch,
            // A new group starts with an election.
            None => true,
        };
        if has_elected_master {
            let reason = row.election.reason.to_string();
            *counts_by_reason.entry(reason).or_default() += 1;
        }
    }
}

/// Writes a log line about a change of a broker group. The line names the new master if the group's
/// epoch has changed, and the new set of in-sync replicas otherwise.
fn log_change(old: Option<&BrokerGroupState>, row: &BrokerGroupState) {
    let group = row.broker_name.escape_debug();
    if old.is_none_or(|old| old.epoch != row.epoch) {
        let master = row.member_name(row.master);
        let epoch = row.epoch;
        let reason = row.election.reason;
        tracing::info!(
            "controller: {master} is the master of {group} in epoch {epoch} ({reason}); in sync: {}",
            row.in_sync_names()
        );
    } else if old.is_some_and(|old| old.in_sync != row.in_sync) {
        tracing::info!("controller: in sync in {group}: {}", row.in_sync_names());
    }
}

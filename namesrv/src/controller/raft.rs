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
/// A leader is considered lost when it has been silent for this fraction of the election timeout.
/// That is sooner than in a dledger group, because a needless election here interrupts no client.
const LEADER_SILENCE: f64 = 0.4;
/// Each election adds an empty entry. Beyond this many entries the leader writes the table again,
/// so that the log can be compacted.
const MAX_LOG_ENTRIES: usize = 32;
/// The pause before a failed member is restarted from its files.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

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
    proposal_sequencer: Arc<RaftProposalGate>,
    /// Ticks since the last message of the leader.
    leader_silent_ticks: u64,
}

impl ControllerRaftDriver {
    pub(super) fn open(
        settings: Arc<ControllerSettings>,
        shared: Arc<SharedLeadership>,
        outboxes: BTreeMap<u64, mpsc::Sender<Bytes>>,
    ) -> Result<Self, RaftDriverError> {
        let (log, hard_state_file, hard_state) =
            log::open(&settings.directory, settings.identity())?;

        // Only one entry is in flight, so the sequencer needs no limit.
        let proposal_sequencer = Arc::new(RaftProposalGate::new(u64::MAX));
        let raft_settings = RaftSettings {
            id: settings.raft_id,
            // Addresses always come from the configuration.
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
            Arc::clone(&proposal_sequencer),
        )?;

        if settings.peers.len() == 1 {
            // There is no other leader to wait for, so run the election timer down at once.
            for _ in 0..2 * LEADERLESS_ELECTION_TICKS {
                member.tick()?;
            }
        }

        Ok(Self {
            settings,
            shared,
            outbox_by_peer_id: outboxes,
            member,
            proposal_sequencer,
            leader_silent_ticks: 0,
        })
    }

    /// Runs until it is stopped. After a failure, such as a full disk, it restarts from the files,
    /// as a new process would.
    pub(super) fn run(self, events: &Receiver<RaftThreadEvent>) {
        let settings = Arc::clone(&self.settings);
        let shared = Arc::clone(&self.shared);
        let outboxes = self.outbox_by_peer_id.clone();
        let mut outage = LogThrottle::default();

        let mut opened = Ok(self);
        loop {
            let outcome = opened.and_then(|mut driver| driver.serve(events));

            // Without a running member, this name server neither leads nor follows.
            {
                let mut state = shared.state.lock();
                state.followed_leader_id = None;
                state.leadership = None;
            }
            shared.raft_loop_iteration_ended.notify_waiters();

            let Err(error) = outcome else { return };
            if outage.record_failure(Instant::now(), &error.to_string()) {
                let directory = settings.directory.display();
                tracing::error!(
                    "controller: cannot take part, and tries again: {directory}: {error}"
                );
            }

            // Discard events during the pause, except for a request to stop.
            let restart_at = Instant::now() + RESTART_PAUSE;
            while let Some(remaining) = restart_at.checked_duration_since(Instant::now()) {
                if let Ok(RaftThreadEvent::Stop) | Err(RecvTimeoutError::Disconnected) =
                    events.recv_timeout(remaining)
                {
                    return;
                }
            }
            opened = Self::open(Arc::clone(&settings), Arc::clone(&shared), outboxes.clone());
        }
    }

    /// Feeds events and ticks to the member until it is stopped or fails.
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
                // Missed ticks are skipped: a pause of this process says nothing about the others.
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
        // A member with an empty volume may have voted in a later term, so it confirms nothing.
        if message.kind != RaftPeerMessageType::HeartbeatResponse || message.is_sender_recovering {
            return;
        }

        // The context is the send time that `send` has put into the heartbeat.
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

    /// Publishes the state, proposes changes, sends messages and syncs the log, until all entries
    /// are durable.
    fn finish_round(&mut self) -> Result<(), RaftDriverError> {
        loop {
            self.publish()?;
            self.propose()?;

            // Send before syncing, so that followers write while the leader does. The member holds
            // acknowledgements back until their entries are durable.
            for message in self.member.take_output().messages {
                self.send(message);
            }

            let applied = self.member.compactable();
            let log = self.member.log_mut();
            log.compact(applied);
            if log.persisted() == log.last_index() {
                return Ok(());
            }
            log.sync()?;
            self.member.persisted()?;
        }
    }

    /// Makes the member's role and the committed table visible to the tasks that serve requests.
    fn publish(&mut self) -> Result<(), RaftDriverError> {
        let role = self.member.role();
        let applied = self.member.compactable();
        let is_leading = role.role == RaftRole::Leading;
        let followed_id = role
            .leader
            .filter(|leader| *leader != self.settings.raft_id);

        let mut state = self.shared.state.lock();
        let is_new_leader = followed_id.is_some() && followed_id != state.followed_leader_id;
        state.term = role.term;
        state.followed_leader_id = followed_id;

        let ended_leadership = state
            .leadership
            .take_if(|leadership| !is_leading || leadership.term != role.term);
        let starts_leading = is_leading && state.leadership.is_none();
        if starts_leading {
            // The member is `Leading` only when the entries of earlier terms are committed.
            state.leadership = Some(ControllerLeaderState::new(
                role.term,
                self.member.log().last_table()?,
                self.settings.peers.len(),
                self.settings.election_timeout,
                self.shared.now(),
            ));
        }

        let changed_rows = state
            .leadership
            .as_mut()
            .map_or_else(Vec::new, |leadership| leadership.commit(applied));
        for (old, row) in &changed_rows {
            if old.as_ref().is_none_or(|old| old.epoch != row.epoch) {
                let reason = row.election.reason.to_string();
                *state.master_elections_by_reason.entry(reason).or_default() += 1;
            }
        }

        drop(state);
        self.shared.raft_loop_iteration_ended.notify_waiters();

        // Log only after the lock has been released.
        if ended_leadership.is_some() {
            tracing::info!("controller: no longer the leader");
        }
        if starts_leading {
            tracing::info!("controller: leader in term {}", role.term);
        }
        if let Some(leader) = followed_id.and_then(|id| self.settings.peers.get(&id))
            && is_new_leader
        {
            tracing::info!("controller: follows {leader} in term {}", role.term);
        }
        for (old, row) in &changed_rows {
            log_change(old.as_ref(), row);
        }
        Ok(())
    }

    /// Proposes the staged changes as one entry.
    fn propose(&mut self) -> Result<(), RaftDriverError> {
        if self.proposal_sequencer.check().is_err() {
            return Ok(());
        }

        let log = self.member.log_mut();
        let index = log.last_index() + 1;
        let needs_compaction = log.entry_count() > MAX_LOG_ENTRIES;

        let (term, frame) = {
            let mut state = self.shared.state.lock();
            let Some(leader) = &mut state.leadership else {
                return Ok(());
            };
            let term = leader.term;
            let Some(table) = leader.propose(index, needs_compaction) else {
                return Ok(());
            };
            (term, serde_json::to_string(table).map_err(io::Error::from)?)
        };

        let kind = RaftEntryKind::Tables;
        let length = frame.len() as u32;
        let stamped = self
            .proposal_sequencer
            .stamp_as(term, index, kind, log.end(), length);
        log.set_proposed(frame);
        self.member.propose_pending()?;

        // Fail if the entry was not appended. Otherwise the commit of another entry at this index
        // would be mistaken for the commit of the table.
        if stamped.is_err() || self.member.log().term(index) != Some(term) {
            return Err(RaftMemberError::State("the leader could not append an entry").into());
        }
        Ok(())
    }

    /// Queues a message for its peer. It is dropped if the queue is full; Raft will retry.
    fn send(&self, mut message: RaftPeerMessage) {
        // The follower echoes the context, so that the lease starts at the time of sending.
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

/// Logs a group's new master or, if the epoch is unchanged, its new set of in-sync replicas.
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

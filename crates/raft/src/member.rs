//! The state machine of one member.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::Message;
use raft::{RawNode, StateRole};

use crate::entry::{
    HardState, HardStateStore, Membership, RaftEntryDescriptor, RaftEntryLog,
    RaftMemberDataLossState, RaftMembershipChange,
};
use crate::gate::{RaftProposalIndexAssigner, RaftProposalRejection};
use crate::message::{APPEND_BYTES, RaftPeerMessage, RaftPeerMessageType};
use crate::storage::RaftStorage;

mod eligibility;
mod entries;
mod flow_control;
mod membership;
mod messages;
mod rejoin;
mod transfer;
mod votes;

pub use eligibility::{LeaderIneligibility, stall_timeout};
use entries::{ReceivedRaftEntries, watermark};
pub use flow_control::MAX_INFLIGHT_CATCHING_UP;
use messages::to_raft;
use transfer::{FIRST_OFFER_TICKS, LeaderTransferState, OFFER_TICKS, PREFER_TICKS};
use votes::VoteTally;

/// Milliseconds between two ticks.
pub const TICK_MS: u64 = 20;
/// Ticks between two heartbeats: 100 ms.
pub const HEARTBEAT_TICKS: usize = 5;
/// The shortest election time-out while no leader is known: 500 ms.
pub const LEADERLESS_ELECTION_TICKS: usize = 25;
/// The most messages with entries that are in flight to one follower.
pub const MAX_INFLIGHT: usize = 128;

/// The number of whole ticks in this time.
pub const fn ticks_in(time: Duration) -> u64 {
    time.as_millis() as u64 / TICK_MS
}

/// What a member needs at its start.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// The id of this member: K + 1 for `nK`, never 0.
    pub id: u64,
    /// The group as configured in `dLegerPeers`. It counts only until the log has a configuration.
    pub membership: Membership,
    /// The preferred leader (`preferredLeaderId`). Another leader transfers the leadership to it.
    /// The library's priorities are not used: with them a preferred member refuses a candidate with
    /// a better log, and if the preferred member cannot be elected, no member is.
    pub preferred_leader: Option<u64>,
    /// The shortest time without a message from the leader before a member campaigns; more than
    /// [`LEADERLESS_ELECTION_TICKS`]. Each election time-out is drawn at random between this and
    /// twice this. It only matters when a leader is silent, because its machine lost its power or
    /// the network, or because it gets no CPU time. In the last case an election would only make
    /// things worse. A process that ends closes its connections, and [`RaftMember::peer_lost`]
    /// starts an election at once.
    pub election_timeout: Duration,
    /// Whether the log may have lost acknowledged entries (the broker's `may_have_lost`).
    pub may_have_lost_entries: bool,
    /// Wall clock at the start, from which the session gets its number.
    pub now_ms: u64,
    /// Seed of the random election time-outs.
    pub election_timeout_seed: u64,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    /// The member knows of no leader.
    Seeking,
    /// The member follows a leader and copies its log.
    Following,
    /// The member was elected and does not take frames yet, because entries of earlier leaders are
    /// not committed.
    Elected,
    /// The member leads. Its gate is open, or paused for a moment.
    Leading,
    /// The member does not belong to the group, as far as its log says: it was removed, or the
    /// entry that adds it has not arrived.
    Removed,
}

/// The role of a member, its term and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftRoleState {
    /// The role.
    pub role: RaftRole,
    /// The term.
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<u64>,
}

/// The end of the committed part of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftCommitWatermark {
    /// The last committed index that this member has.
    pub index: u64,
    /// Where the frame of that entry ends. The store shows records up to here.
    pub end_phy_offset: u64,
}

/// What the caller has to do after a call. Fields that are empty need no action.
#[derive(Debug, Default)]
pub struct RaftPendingActions {
    /// Messages to send, each to its `to`, followed by the frames of its entries. They may be lost,
    /// duplicated or delayed.
    pub messages: Vec<RaftPeerMessage>,
    /// The new end of the committed part, if it moved.
    pub new_commit: Option<RaftCommitWatermark>,
    /// The new role, term or leader. The outcome is unknown to senders that are waiting for a
    /// response in an earlier term.
    pub new_role: Option<RaftRoleState>,
    /// The log was emptied, and begins where that of the leader does.
    pub was_log_reset: bool,
    /// The log was cut at this position. Senders that are waiting for later frames get an error, or
    /// learn that the outcome is unknown.
    pub truncated_phy_offset: Option<u64>,
    /// The new configuration. The caller connects to new members and disconnects removed ones.
    pub new_membership: Option<Membership>,
}

/// Another member, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftPeerStatus {
    /// The id of the member.
    pub id: u64,
    /// Whether the member votes.
    pub voter: bool,
    /// The last index that is known to agree and to be persisted there.
    pub match_index: u64,
    /// Whether a message of the member arrived within an election time-out.
    pub is_recently_active: bool,
    /// Whether the member may vote and acknowledge.
    pub may_vote_and_ack: bool,
    /// Whether the member may lead ([`LeaderIneligibility`]).
    pub may_lead: bool,
}

/// The state of a member, for operators and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The id of this member.
    pub id: u64,
    /// The role.
    pub role: RaftRoleState,
    /// Whether the member may vote and acknowledge.
    pub data_loss_state: RaftMemberDataLossState,
    /// Why this member must not lead, if so.
    pub ineligibility: Option<LeaderIneligibility>,
    /// First index in the log.
    pub first_index: u64,
    /// Last index in the log.
    pub last_index: u64,
    /// Last persisted index.
    pub persisted_index: u64,
    /// Last committed index.
    pub commit_index: u64,
    /// Last applied index. Membership changes up to here are in force.
    pub applied_index: u64,
    /// The configuration of the group.
    pub membership: Membership,
    /// The other members, if this one leads.
    pub peers: Vec<RaftPeerStatus>,
}

/// The most entries that a member may lack to get the leadership or to become a voter.
const MAX_LAG_ENTRIES: u64 = 4096;
/// The hard state is saved again after this many committed entries. A restart reads at most that
/// many again.
const SAVE_ENTRIES: u64 = 65_536;
/// The most uncommitted data that the library accepts. The data of an entry is a small part of its
/// frame's length, so the limit of the gate is reached long before.
const MAX_UNCOMMITTED_WEIGHT: u64 = 64 * 1024 * 1024;
/// The most data of entries in one message and in one round of applying.
const MAX_MESSAGE_WEIGHT: u64 = 64 * 1024;
const MAX_COMMITTED_WEIGHT: u64 = 4 * 1024 * 1024;

/// Why a member cannot start or go on.
#[derive(Debug, thiserror::Error)]
pub enum RaftMemberError {
    /// The log or the state file failed.
    #[error("the log of the group failed")]
    Io(#[from] io::Error),
    /// The state file is gone or does not fit the log.
    #[error("{0}")]
    State(&'static str),
    /// The library reported an error that must not occur.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
}

/// Why the member refuses a request. The member itself continues to work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe(|id| format!("member {id}")))]
pub enum RaftAdminRequestError {
    /// This member does not lead.
    NotLeader,
    /// Another change or a transfer is in progress.
    Busy,
    /// The member does not exist, exists already, or has another role than the request needs.
    Member(u64),
    /// The member lacks too many entries to lead or to vote.
    Lagging {
        /// The id of the member.
        id: u64,
        /// The number of entries that it lacks.
        lag: u64,
    },
    /// The member must not lead now ([`LeaderIneligibility`]).
    Unfit(u64),
    /// After the change too few voters would be reachable.
    Quorum {
        /// Voters that are reachable.
        active: usize,
        /// Voters after the change.
        voters: usize,
    },
}

impl RaftAdminRequestError {
    /// The reason as a sentence, with the name that `name_of` gives a member's id.
    pub fn describe(&self, name_of: impl FnOnce(u64) -> String) -> String {
        match *self {
            Self::NotLeader => "this member does not lead the group".to_owned(),
            Self::Busy => "another change of the group is on its way".to_owned(),
            Self::Member(id) => format!("{} is not eligible for this change", name_of(id)),
            Self::Lagging { id, lag } => format!("{} is {lag} entries behind", name_of(id)),
            Self::Unfit(id) => format!(
                "{} cannot lead now: it is stopping, or its disk is or has just been full or stalled",
                name_of(id)
            ),
            Self::Quorum { active, voters } => {
                format!("only {active} of {voters} voters would be reachable after this change")
            }
        }
    }
}

/// One member of the group: the library's state machine, and the rules that the library does not
/// have.
///
/// One thread calls the member. After each call [`RaftMember::take_output`] gives what is left to
/// do; the log and the state file are written by then.
pub struct RaftMember<L: RaftEntryLog, F> {
    id: u64,
    raw_node: RawNode<RaftStorage<L>>,
    hard_state_store: F,
    proposal_sequencer: Arc<RaftProposalIndexAssigner>,
    pending_actions: RaftPendingActions,
    preferred_leader: Option<u64>,
    election_timeout: Duration,
    /// Ticks since the start.
    ticks_since_start: u64,
    /// The commit index in the saved hard state.
    saved_commit_index: u64,
    /// Readies whose entries are not persisted: number of the ready and its last index.
    unpersisted_ready_and_last_index: VecDeque<(u64, u64)>,
    /// Acknowledgements that are sent when their entries are persisted.
    acks_awaiting_persist: VecDeque<RaftPeerMessage>,
    /// Frames taken from the gate, and frames that are proposed but not yet adopted.
    sequenced_entries_buffer: Vec<RaftEntryDescriptor>,
    entries_being_proposed: VecDeque<RaftEntryDescriptor>,
    /// The membership change that is being proposed. It is written when the library gives it an
    /// index.
    pending_change: Option<RaftMembershipChange>,
    /// Term of this member's leadership, and the index of its first entry. `None` while it does not
    /// lead.
    leader_term_and_first_index: Option<(u64, u64)>,
    /// Whether the gate has been opened in this leadership.
    has_enabled_proposals: bool,
    leader_transfer: Option<LeaderTransferState>,
    next_leader_transfer_tick: u64,
    reported_role: RaftRoleState,
    reported_commit: RaftCommitWatermark,
    votes: VoteTally,
    /// The term in which every voter voted for the leader.
    unanimous_election_term: Option<u64>,
    /// The term in which this member granted its vote since its start, and the candidate.
    granted_vote_term_and_candidate: Option<(u64, u64)>,
    /// Whether this member knows where its log begins. A member with an empty volume learns it from
    /// the leader.
    knows_log_start: bool,
    /// A commit index that the leader read after the start of this member, and the term. For a
    /// member with an empty volume it is the index of an entry that was written after its start.
    recovery_read_index_and_term: Option<(u64, u64)>,
    read_index_request_tick: u64,
    /// The tick at which the last message of each other member arrived.
    last_heard_tick_by_peer: BTreeMap<u64, u64>,
    /// Followers that have not responded since the last heartbeat to them.
    peers_owing_heartbeat_response: BTreeSet<u64>,
    /// The last tick at which a majority of the voters could acknowledge.
    last_quorum_tick: u64,
    /// The newest session of each other member.
    incarnation_by_peer: BTreeMap<u64, u64>,
    /// Sessions of followers whose progress was already reset.
    rejoined_incarnation_by_peer: BTreeMap<u64, u64>,
    /// For each member with an empty volume: its session, and the index of an entry that is newer
    /// than its start.
    catch_up_target_by_empty_peer: BTreeMap<u64, (u64, u64)>,
    /// Other members that reported that they may not vote or acknowledge.
    recovering_peers: BTreeSet<u64>,
    /// Other members that reported that they must not lead.
    peers_ineligible_to_lead: BTreeSet<u64>,
    /// Whether this member is about to stop.
    is_stopping: bool,
    /// The log counts as full before this tick.
    log_full_until_tick: u64,
    /// The last persisted index, and the last tick at which it moved or was the end of the log.
    last_persisted_index_and_tick: (u64, u64),
    /// The tick since which this member must not lead.
    ineligible_to_lead_since_tick: Option<u64>,
    /// The current election time-out in ticks, and the term and role for which it was drawn.
    random_election_timeout_ticks: usize,
    state_at_last_timeout_draw: (u64, StateRole, u64),
    rng_state: u64,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Creates a member over its log. `saved` is the content of its state file; without one the
    /// member begins as [`RaftMemberDataLossState::Empty`].
    pub fn new(
        settings: RaftSettings,
        saved: Option<HardState>,
        log: L,
        mut hard_state_store: F,
        gate: Arc<RaftProposalIndexAssigner>,
    ) -> Result<Self, RaftMemberError> {
        let base = log.base();
        let mut hard = match saved {
            Some(saved) => saved,
            None if log.last_index() == 0 => HardState {
                term: 0,
                vote: 0,
                commit: 0,
                data_loss_state: RaftMemberDataLossState::Empty,
                incarnation: 0,
                memberships_by_start_index: vec![(0, settings.membership.clone())],
            },
            None => {
                return Err(RaftMemberError::State(
                    "the log has entries but its state file is gone: empty the volume, and the member rejoins",
                ));
            }
        };
        if hard.conf_at(base.index).is_none() {
            return Err(RaftMemberError::State(
                "the state file is older than the log's beginning",
            ));
        }
        if settings.may_have_lost_entries || hard.commit > log.last_index() {
            hard.data_loss_state = hard.data_loss_state.max(RaftMemberDataLossState::LostTail);
        }
        // The number of the session grows also when the clock was set back.
        hard.incarnation = hard.incarnation.saturating_add(1).max(settings.now_ms);
        hard.commit = hard.commit.clamp(base.index, log.last_index());
        if log
            .term(log.last_index())
            .is_none_or(|last| last > hard.term)
        {
            return Err(RaftMemberError::State(
                "the log is newer than its state file",
            ));
        }
        hard_state_store.save(&hard)?;
        let config = raft::Config {
            id: settings.id,
            election_tick: ticks_in(settings.election_timeout) as usize,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: hard.commit,
            max_size_per_msg: MAX_MESSAGE_WEIGHT,
            max_inflight_msgs: MAX_INFLIGHT,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            max_uncommitted_size: MAX_UNCOMMITTED_WEIGHT,
            max_committed_size_per_ready: MAX_COMMITTED_WEIGHT,
            ..raft::Config::default()
        };
        let knows_log_base =
            hard.data_loss_state != RaftMemberDataLossState::Empty || log.last_index() > 0;
        let reported_commit = watermark(&log, hard.commit).ok_or(RaftMemberError::State(
            "the last committed entry cannot be read",
        ))?;
        let saved_commit = hard.commit;
        let term = hard.term;
        gate.close(RaftProposalRejection::NotLeader);
        let storage = RaftStorage::new(log, hard)?;
        let mut member = Self {
            id: settings.id,
            raw_node: RawNode::new(&config, storage, &logger())?,
            hard_state_store,
            proposal_sequencer: gate,
            pending_actions: RaftPendingActions::default(),
            preferred_leader: settings.preferred_leader,
            election_timeout: settings.election_timeout,
            ticks_since_start: 0,
            saved_commit_index: saved_commit,
            unpersisted_ready_and_last_index: VecDeque::new(),
            acks_awaiting_persist: VecDeque::new(),
            sequenced_entries_buffer: Vec::new(),
            entries_being_proposed: VecDeque::new(),
            pending_change: None,
            leader_term_and_first_index: None,
            has_enabled_proposals: false,
            leader_transfer: None,
            next_leader_transfer_tick: 0,
            reported_role: RaftRoleState {
                role: RaftRole::Seeking,
                term,
                leader: None,
            },
            reported_commit,
            votes: VoteTally::default(),
            unanimous_election_term: None,
            granted_vote_term_and_candidate: None,
            knows_log_start: knows_log_base,
            recovery_read_index_and_term: None,
            read_index_request_tick: 0,
            last_heard_tick_by_peer: BTreeMap::new(),
            peers_owing_heartbeat_response: BTreeSet::new(),
            last_quorum_tick: 0,
            incarnation_by_peer: BTreeMap::new(),
            rejoined_incarnation_by_peer: BTreeMap::new(),
            catch_up_target_by_empty_peer: BTreeMap::new(),
            recovering_peers: BTreeSet::new(),
            peers_ineligible_to_lead: BTreeSet::new(),
            is_stopping: false,
            log_full_until_tick: 0,
            last_persisted_index_and_tick: (0, 0),
            ineligible_to_lead_since_tick: None,
            random_election_timeout_ticks: 0,
            state_at_last_timeout_draw: (0, StateRole::Leader, 0),
            rng_state: settings.election_timeout_seed
                ^ settings.id.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        };
        member.randomize_election_timeout(false);
        Ok(member)
    }

    /// Takes what the caller has to do since the last call.
    pub fn take_output(&mut self) -> RaftPendingActions {
        std::mem::take(&mut self.pending_actions)
    }

    /// The log.
    pub fn log(&self) -> &L {
        &self.raw_node.store().log
    }

    /// The log, for retention. After its base moved, the caller calls [`RaftMember::compacted`].
    pub fn log_mut(&mut self) -> &mut L {
        &mut self.raw_node.mut_store().log
    }

    /// The hard state.
    pub fn hard_state(&self) -> &HardState {
        &self.raw_node.store().hard_state
    }

    /// The last index that may be the first entry behind deleted segments. Entries up to here are
    /// not cut and written elsewhere.
    pub fn compactable(&self) -> u64 {
        self.raw_node
            .raft
            .raft_log
            .applied
            .min(self.log().persisted())
    }

    /// Drops the configurations from before the new beginning of the log.
    pub fn compacted(&mut self) -> Result<(), RaftMemberError> {
        let base = self.log().base().index;
        debug_assert!(base <= self.raw_node.raft.raft_log.applied);
        let hard = &mut self.raw_node.mut_store().hard_state;
        let needed = hard
            .memberships_by_start_index
            .partition_point(|(from, _)| *from <= base)
            .saturating_sub(1);
        if needed > 0 {
            hard.memberships_by_start_index.drain(..needed);
            self.save()?;
        }
        Ok(())
    }

    /// Advances the time by one tick ([`TICK_MS`]).
    pub fn tick(&mut self) -> Result<(), RaftMemberError> {
        self.ticks_since_start += 1;
        self.watch_progress();
        let held_back = self.is_held_back();
        let raft = &mut self.raw_node.raft;
        let leads = raft.state == StateRole::Leader;
        let about_to_campaign =
            !leads && raft.election_elapsed + 1 >= self.random_election_timeout_ticks;
        let fired = if about_to_campaign && held_back {
            // The lease of the old leader must end all the same.
            raft.election_elapsed += 1;
            if self.is_stopping {
                // It would otherwise stay, to forward requests to that leader.
                raft.leader_id = raft::INVALID_ID;
            }
            false
        } else {
            self.raw_node.tick() && !leads
        };
        self.randomize_election_timeout(fired);
        self.advance(None)?;
        self.step_down_without_recovered_quorum()?;
        self.step_down_if_ineligible()?;
        self.follow_up()?;
        if self.raw_node.raft.raft_log.applied >= self.saved_commit_index + SAVE_ENTRIES {
            self.save()?;
        }
        Ok(())
    }

    /// Handles a message and the frames of its entries, which follow each other. A message that no
    /// correct member sends is dropped, as if it had been lost.
    pub fn step(&mut self, mut m: RaftPeerMessage, frames: &[u8]) -> Result<(), RaftMemberError> {
        if m.to == self.id && m.from != self.id && m.to_incarnation > self.session() {
            self.bump_session(m.to_incarnation)?;
        }
        // Earlier failures have only delayed something.
        let _ = self.raw_node.store().take_read_error();
        if !self.admit(&mut m, frames) {
            return Ok(());
        }
        if m.kind == RaftPeerMessageType::Append && self.contradicts(&m)? {
            return Err(RaftMemberError::State(
                "this member has committed entries that its group does not have, as after a restore from another backup: \
                 empty its volume, and it copies the group's log",
            ));
        }
        let is_to_leader =
            self.leader_term_and_first_index.is_some() && m.term == self.raw_node.raft.term;
        match m.kind {
            RaftPeerMessageType::Rejoin => self.rejoin(&m)?,
            RaftPeerMessageType::RejoinResponse => {
                if m.context == self.rejoin_context() && m.term == self.raw_node.raft.term {
                    self.recovery_read_index_and_term = Some((m.index, m.term));
                }
            }
            RaftPeerMessageType::Snapshot
                if m.snapshot
                    .as_ref()
                    .is_some_and(|s| s.compaction_point.index == 0) =>
            {
                self.place(&m)?;
            }
            RaftPeerMessageType::VoteResponse | RaftPeerMessageType::PreVoteResponse
                if !m.reject =>
            {
                self.count_vote(m)?
            }
            RaftPeerMessageType::HeartbeatResponse if is_to_leader => {
                self.step_heartbeat_response(to_raft(m, &[], None))?;
            }
            RaftPeerMessageType::AppendResponse if is_to_leader => {
                self.limit_inflight(m.from);
                self.step_raft(to_raft(m, &[], None))?;
            }
            _ => {
                let staged = std::mem::take(&mut m.entries);
                let heard = m.kind == RaftPeerMessageType::Heartbeat
                    || m.kind == RaftPeerMessageType::Append;
                let from = m.from;
                let term = m.term;
                let all_voted = m.elected_unanimously;
                let snapshot = m.snapshot.take();
                let compares_logs = (m.kind == RaftPeerMessageType::Append || snapshot.is_some())
                    && term >= self.raw_node.raft.term;
                self.step_raft(to_raft(m, &staged, snapshot.as_deref()))?;
                if compares_logs {
                    // After a failed read the library would drop acknowledged entries.
                    self.raw_node.store().take_read_error()?;
                }
                if heard && all_voted && term == self.raw_node.raft.term {
                    self.unanimous_election_term = Some(term);
                }
                self.advance(Some(ReceivedRaftEntries {
                    entries: &staged,
                    frames,
                    snapshot: snapshot.as_deref(),
                }))?;
                if heard && from == self.raw_node.raft.leader_id {
                    self.request_rejoin();
                }
            }
        }
        self.randomize_election_timeout(false);
        self.advance(None)?;
        self.follow_up()
    }

    /// Tells the member that [`RaftEntryLog::persisted`] may have moved.
    pub fn persisted(&mut self) -> Result<(), RaftMemberError> {
        self.advance(None)?;
        self.follow_up()
    }

    /// The state of a member, for operators and metrics.
    pub fn status(&self) -> RaftStatus {
        let raft = &self.raw_node.raft;
        let store = self.raw_node.store();
        let mut peers: Vec<RaftPeerStatus> = Vec::new();
        if self.leader_term_and_first_index.is_some() {
            peers.extend(
                raft.prs()
                    .iter()
                    .filter(|&(&id, _)| id != self.id)
                    .map(|(&id, p)| RaftPeerStatus {
                        id,
                        voter: raft.prs().conf().voters().contains(id),
                        match_index: p.matched,
                        is_recently_active: self.active(id),
                        may_vote_and_ack: !self.recovering_peers.contains(&id),
                        may_lead: !self.peers_ineligible_to_lead.contains(&id),
                    }),
            );
            peers.sort_unstable_by_key(|m| m.id);
        }
        RaftStatus {
            id: self.id,
            role: self.role(),
            data_loss_state: store.hard_state.data_loss_state,
            ineligibility: self.ineligibility(),
            first_index: store.log.base().index + 1,
            last_index: store.log.last_index(),
            persisted_index: store.log.persisted(),
            commit_index: raft.raft_log.committed,
            applied_index: raft.raft_log.applied,
            membership: self.conf().clone(),
            peers,
        }
    }

    /// Number of entries that the library keeps in memory. It is limited even if the disk hangs.
    pub fn unstable(&self) -> usize {
        self.raw_node.raft.raft_log.unstable.entries.len()
    }

    /// The role, the term and the leader.
    pub fn role(&self) -> RaftRoleState {
        let raft = &self.raw_node.raft;
        let leader = (raft.leader_id != 0).then_some(raft.leader_id);
        let role = match (self.leader_term_and_first_index, leader) {
            (Some(_), _) if self.has_enabled_proposals => RaftRole::Leading,
            (Some(_), _) => RaftRole::Elected,
            _ if self.knows_log_start && !self.conf().contains(self.id) => RaftRole::Removed,
            (None, Some(_)) => RaftRole::Following,
            (None, None) => RaftRole::Seeking,
        };
        RaftRoleState {
            role,
            term: raft.term,
            leader,
        }
    }

    fn election_ticks(&self) -> u64 {
        ticks_in(self.election_timeout)
    }

    /// Whether a message of this member arrived within an election time-out.
    fn active(&self, id: u64) -> bool {
        let since = self.ticks_since_start.saturating_sub(self.election_ticks());
        self.last_heard_tick_by_peer
            .get(&id)
            .is_some_and(|&at| at >= since)
    }

    fn standing(&self) -> RaftMemberDataLossState {
        self.raw_node.store().hard_state.data_loss_state
    }

    fn sound(&self) -> bool {
        self.standing() == RaftMemberDataLossState::Recovered
    }

    /// Saves the hard state: term, vote and commit index are durable when this returns.
    fn save(&mut self) -> Result<(), RaftMemberError> {
        let raft = &self.raw_node.raft;
        let term = raft.term;
        let vote = raft.vote;
        let applied = raft.raft_log.applied;
        let hard = &mut self.raw_node.mut_store().hard_state;
        hard.term = term;
        hard.vote = vote;
        hard.commit = hard.commit.max(applied);
        self.saved_commit_index = hard.commit;
        self.hard_state_store.save(hard)?;
        Ok(())
    }

    fn random(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.rng_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Hands a message to the library. For some messages it returns an error that only means that
    /// they were dropped.
    fn step_raft(&mut self, m: Message) -> Result<(), RaftMemberError> {
        match self.raw_node.step(m) {
            Ok(()) | Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    fn session(&self) -> u64 {
        self.raw_node.store().hard_state.incarnation
    }

    fn open_gate(&mut self) {
        let next = self.log().last_index() + 1;
        self.proposal_sequencer
            .committed(self.reported_commit.end_phy_offset);
        self.proposal_sequencer.open(self.raw_node.raft.term, next);
    }

    /// Carries out everything that the library has ready, in the order that Raft demands: state,
    /// log, then messages.
    fn advance(
        &mut self,
        mut staged: Option<ReceivedRaftEntries<'_>>,
    ) -> Result<(), RaftMemberError> {
        self.advance_persisted();
        while self.raw_node.has_ready() {
            let mut ready = self.raw_node.ready();
            self.randomize_election_timeout(false);
            self.check_leadership()?;
            if let Some(hard) = ready.hs() {
                let saved = &self.raw_node.store().hard_state;
                if hard.term != saved.term || hard.vote != saved.vote {
                    self.save()?;
                }
            }
            let began_anew = !ready.snapshot().is_empty();
            if began_anew {
                let snapshot = staged
                    .as_ref()
                    .and_then(|s| s.snapshot)
                    .ok_or(RaftMemberError::State("a snapshot came from nowhere"))?;
                self.begin_anew(snapshot)?;
            }
            let entries = ready.take_entries();
            if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                self.write(first.index, &entries, staged.take())?;
                self.unpersisted_ready_and_last_index
                    .push_back((ready.number(), last.index));
            } else {
                self.unpersisted_ready_and_last_index
                    .push_back((ready.number(), 0));
            }
            let mut messages = ready.take_messages();
            messages.append(&mut ready.take_persisted_messages());
            let committed = ready.take_committed_entries();
            self.raw_node.advance_append_async(ready);
            if began_anew {
                self.advance_persisted();
                let base = self.log().base().index;
                self.raw_node.advance_apply_to(base);
            }
            self.check_recovery()?;
            for m in messages {
                self.send_raft_message(m);
            }
            self.apply(&committed)?;
            self.advance_persisted();
        }
        self.report_changes();
        Ok(())
    }

    /// Tells the library which readies are persisted, and sends the acknowledgements that were
    /// waiting for it.
    fn advance_persisted(&mut self) {
        let persisted = self.log().persisted();
        let mut number = None;
        while let Some(&(n, last)) = self.unpersisted_ready_and_last_index.front() {
            if last > persisted {
                break;
            }
            number = Some(n);
            self.unpersisted_ready_and_last_index.pop_front();
        }
        if let Some(number) = number {
            self.raw_node.on_persist_ready(number);
        }
        // Acknowledgements are nearly in index order; one queued behind a higher index waits until
        // that index is on disk.
        while self
            .acks_awaiting_persist
            .front()
            .is_some_and(|m| m.index <= persisted)
        {
            if let Some(m) = self.acks_awaiting_persist.pop_front() {
                self.send(m);
            }
        }
    }

    /// Follows a change of the leadership. The gate is open only to the leader of the term.
    fn check_leadership(&mut self) -> Result<(), RaftMemberError> {
        let raft = &self.raw_node.raft;
        let leads = raft.state == StateRole::Leader;
        if let Some((term, _)) = self.leader_term_and_first_index
            && (!leads || raft.term != term)
        {
            self.leader_term_and_first_index = None;
            self.has_enabled_proposals = false;
            self.leader_transfer = None;
            self.peers_owing_heartbeat_response.clear();
            self.rejoined_incarnation_by_peer.clear();
            self.catch_up_target_by_empty_peer.clear();
            self.proposal_sequencer
                .close(RaftProposalRejection::NotLeader);
            let proposed: Vec<RaftEntryDescriptor> =
                self.entries_being_proposed.drain(..).collect();
            self.drop_frames(&proposed)?;
        }
        if leads && self.leader_term_and_first_index.is_none() {
            // The leader's first entry follows everything in its log.
            self.leader_term_and_first_index =
                Some((self.raw_node.raft.term, self.log().last_index() + 1));
            (
                self.next_leader_transfer_tick,
                self.ineligible_to_lead_since_tick,
            ) = match self.ineligible_to_lead_since_tick {
                None => (self.ticks_since_start + FIRST_OFFER_TICKS, None),
                // It was elected although it must not lead, mostly because no other member could
                // be.
                Some(_) => (self.ticks_since_start, Some(self.ticks_since_start)),
            };
            if self.raw_node.raft.prs().is_singleton() {
                self.unanimous_election_term = Some(self.raw_node.raft.term);
            }
            if !self.sound() {
                // A member that may not acknowledge is elected only if all voters voted for it, so
                // no member has more entries.
                self.recover()?;
            }
        }
        Ok(())
    }

    /// Ends every call: standing, gate and leadership transfer.
    fn follow_up(&mut self) -> Result<(), RaftMemberError> {
        self.check_recovery()?;
        let Some((_, first)) = self.leader_term_and_first_index else {
            self.report_changes();
            return Ok(());
        };
        let committed = self.raw_node.raft.raft_log.committed;
        if !self.has_enabled_proposals && committed >= first {
            self.has_enabled_proposals = true;
            self.report_changes();
            self.open_gate();
        }
        match self.leader_transfer {
            Some(LeaderTransferState::Draining { to, until }) => {
                // Frames that got an index before the gate was closed.
                self.propose_frames()?;
                let last = self.raw_node.raft.raft_log.last_index();
                let matched = self.raw_node.raft.prs().get(to).map_or(0, |p| p.matched);
                let committed = self.raw_node.raft.raft_log.committed;
                if self.leader_term_and_first_index.is_some()
                    && committed == last
                    && matched == last
                {
                    self.raw_node.transfer_leader(to);
                    let until = self.ticks_since_start + self.takeover_ticks();
                    self.leader_transfer = Some(LeaderTransferState::Asked { until });
                    self.advance(None)?;
                } else if self.ticks_since_start >= until {
                    self.end_transfer();
                }
            }
            Some(LeaderTransferState::Asked { until }) if self.ticks_since_start >= until => {
                self.end_transfer()
            }
            Some(LeaderTransferState::Asked { .. }) => {}
            None => {
                let due = self.has_enabled_proposals
                    && self.ticks_since_start >= self.next_leader_transfer_tick;
                if let Some(to) = self.transferee().filter(|_| due) {
                    let taken = self.transfer(to).is_ok();
                    let again = if taken && self.ineligible_to_lead_since_tick.is_none() {
                        PREFER_TICKS
                    } else {
                        OFFER_TICKS
                    };
                    self.next_leader_transfer_tick = self.ticks_since_start + again;
                    if taken {
                        return self.follow_up();
                    }
                }
            }
        }
        self.report_changes();
        Ok(())
    }

    /// Reports role and commit index if they changed.
    fn report_changes(&mut self) {
        let role = self.role();
        if role != self.reported_role {
            self.reported_role = role;
            self.pending_actions.new_role = Some(role);
        }
        let committed = self.raw_node.raft.raft_log.committed;
        // If the entry cannot be read, the next call tries again.
        if committed > self.reported_commit.index
            && let Some(now) = watermark(self.log(), committed)
        {
            debug_assert!(now.end_phy_offset >= self.reported_commit.end_phy_offset);
            self.reported_commit = now;
            self.pending_actions.new_commit = Some(now);
            self.proposal_sequencer.committed(now.end_phy_offset);
        }
    }
}

/// Writes the library's log lines, such as those on elections, to the log of the broker.
struct SlogBridge;

impl slog::Drain for SlogBridge {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
        if record.level().is_at_least(slog::Level::Warning) {
            tracing::warn!("raft: {}", record.msg());
        } else {
            tracing::debug!("raft: {}", record.msg());
        }
        Ok(())
    }

    fn is_enabled(&self, level: slog::Level) -> bool {
        level.is_at_least(slog::Level::Info)
    }
}

fn logger() -> slog::Logger {
    slog::Logger::root(SlogBridge, slog::o!())
}

//! The state machine of one member of a Raft group.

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
use crate::gate::{RaftProposalGate, RaftProposalRejection};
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
use transfer::{
    FAILED_TAKEOVER_RETRY_TICKS, FIRST_OFFER_TICKS, LeaderTransferState, OFFER_RETRY_TICKS,
};
use votes::VoteTally;

/// Milliseconds between two ticks.
pub const TICK_MS: u64 = 20;
/// Ticks between two heartbeats: 100 ms.
pub const HEARTBEAT_TICKS: usize = 5;
/// The shortest election timeout while no leader is known: 500 ms.
pub const LEADERLESS_ELECTION_TICKS: usize = 25;
/// The maximum number of messages with log entries that may be in flight to one follower.
pub const MAX_INFLIGHT: usize = 128;

/// Returns the number of whole ticks in `time`.
pub const fn ticks_in(time: Duration) -> u64 {
    time.as_millis() as u64 / TICK_MS
}

/// The settings with which a member starts.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// The id of this member, which is never 0. The member `nK` of `dLegerPeers` has the id K + 1.
    pub id: u64,
    /// The members of the group as configured in `dLegerPeers`. This membership is used only until
    /// the log contains a configuration of its own.
    pub membership: Membership,
    /// The preferred leader (`preferredLeaderId`). Any other member that becomes the leader
    /// transfers the leadership to the preferred one.
    ///
    /// The preference is not implemented with the election priorities of the `raft` library. With
    /// priorities, the preferred member would refuse its vote even to a candidate with a more
    /// up-to-date log. An election could then fail whenever the preferred member could not win that
    /// election itself.
    pub preferred_leader: Option<u64>,
    /// The minimum time for which a member waits for a message from the leader before it campaigns.
    /// The value must exceed [`LEADERLESS_ELECTION_TICKS`]. Each actual timeout is drawn at random
    /// between this value and twice this value.
    ///
    /// The timeout matters only when the leader falls silent. That happens if the leader's machine
    /// loses power or its network, or if the leader gets no CPU time. The timeout should be
    /// generous, since an election only makes things worse when CPU time is short. A leader that
    /// exits is detected without the timeout: its connections close, and [`RaftMember::peer_lost`]
    /// starts an election at once.
    pub election_timeout: Duration,
    /// Whether the log may have lost entries that this member has acknowledged. The broker
    /// determines this at startup, with `may_have_lost`.
    pub may_have_lost_entries: bool,
    /// The wall-clock time at startup, from which [`HardState::incarnation`] is derived.
    pub now_ms: u64,
    /// The seed of the random election timeouts.
    pub election_timeout_seed: u64,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    /// The member knows of no leader.
    Seeking,
    /// The member follows a leader and copies its log.
    Following,
    /// The member was elected leader, but does not accept new frames yet. It first waits until the
    /// entries of earlier leaders are committed.
    Elected,
    /// The member is the leader and accepts new frames through its proposal gate. The gate may be
    /// paused for a moment.
    Leading,
    /// According to its own log, the member does not belong to the group. Either it was removed, or
    /// it has not yet received the entry that adds it.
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
    /// The index of the last committed entry in this member's log.
    pub index: u64,
    /// The log position at which the frame of the last committed entry ends. The store makes
    /// records visible up to this position.
    pub end_phy_offset: u64,
}

/// The actions that the caller must take after calling a [`RaftMember`]. Empty fields need no
/// action.
#[derive(Debug, Default)]
pub struct RaftPendingActions {
    /// The Raft messages to send. Send each message to the member in its `to` field, and then send
    /// the frames of that message's entries. The transport may lose, duplicate or delay messages.
    pub messages: Vec<RaftPeerMessage>,
    /// The new end of the committed part of the log, if that end has moved.
    pub new_commit: Option<RaftCommitWatermark>,
    /// The new role, term and leader, if any of them changed. Producers' send requests from an
    /// earlier term may still be waiting. Once the term has changed, their outcome is unknown.
    pub new_role: Option<RaftRoleState>,
    /// Whether the log was emptied and now starts where the leader's log starts.
    pub was_log_reset: bool,
    /// The position at which the log was truncated, or `None` if it was not truncated. A producer's
    /// send request may still be waiting for a frame beyond this position. Such a request fails, or
    /// its outcome is unknown.
    pub truncated_phy_offset: Option<u64>,
    /// The new membership of the group, if it has changed. The caller must connect to new members
    /// and disconnect from removed ones.
    pub new_membership: Option<Membership>,
}

/// Another member, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftPeerStatus {
    /// The id of the member.
    pub id: u64,
    /// Whether the member votes.
    pub voter: bool,
    /// The last index that is known to match the leader's log and to be persisted on the member.
    pub match_index: u64,
    /// Whether a message from the member arrived within the last election timeout.
    pub is_recently_active: bool,
    /// Whether the member may vote in elections and acknowledge entries.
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
    /// Whether the member may vote in elections and acknowledge entries, or is still recovering
    /// from a possible loss of data.
    pub data_loss_state: RaftMemberDataLossState,
    /// The reason why this member must not lead, or `None` if it may lead.
    pub ineligibility: Option<LeaderIneligibility>,
    /// First index in the log.
    pub first_index: u64,
    /// Last index in the log.
    pub last_index: u64,
    /// Last persisted index.
    pub persisted_index: u64,
    /// Last committed index.
    pub commit_index: u64,
    /// The index of the last applied entry. Membership changes up to this index are in effect.
    pub applied_index: u64,
    /// The configuration of the group.
    pub membership: Membership,
    /// The status of the other members, if this member is the leader.
    pub peers: Vec<RaftPeerStatus>,
}

/// A member can receive the leadership or become a voter only if it lags by at most this many
/// entries.
const MAX_LAG_ENTRIES: u64 = 4096;
/// The hard state is saved each time this many more entries have been committed. This bounds the
/// number of entries that a member has to reread after a restart.
const SAVE_INTERVAL_ENTRIES: u64 = 65_536;
/// The `raft` library's limit on the total weight of uncommitted entries. An entry's weight is the
/// length of the data that the library sees, which is only a small fraction of the entry's frame.
/// The proposal gate has a limit of its own, and counts whole frames. So the gate reaches its limit
/// long before the library reaches this one.
const MAX_UNCOMMITTED_WEIGHT: u64 = 64 * 1024 * 1024;
/// The limit on the total weight of the entries in one message. An entry's *weight* is the size
/// that the `raft` library sees for it; see [`MAX_UNCOMMITTED_WEIGHT`].
const MAX_MESSAGE_WEIGHT: u64 = 64 * 1024;
/// The limit on the total weight of the entries that are applied in one round. An entry's *weight*
/// is the size that the `raft` library sees for it; see [`MAX_UNCOMMITTED_WEIGHT`].
const MAX_COMMITTED_WEIGHT: u64 = 4 * 1024 * 1024;

/// Why a member cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum RaftMemberError {
    /// An I/O operation on the log or on the state file failed.
    #[error("the log of the group failed")]
    Io(#[from] io::Error),
    /// The state file is missing or does not match the log, or an invariant is violated.
    #[error("{0}")]
    State(&'static str),
    /// The `raft` library reported an unexpected error.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
}

/// Why the member rejects an admin request. The member itself continues to work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe(|id| format!("member {id}")))]
pub enum RaftAdminRequestError {
    /// This member does not lead.
    NotLeader,
    /// Another membership change or a leadership transfer is in progress.
    Busy,
    /// The member with this id does not exist, already exists, or does not have the role that the
    /// request requires.
    Member(u64),
    /// The member is not ready to lead or to vote: it lacks too many entries, has been silent, or
    /// is still recovering.
    Lagging {
        /// The id of the member.
        id: u64,
        /// The number of entries that the member lacks.
        lag: u64,
    },
    /// The member must not lead now ([`LeaderIneligibility`]).
    Ineligible(u64),
    /// After the membership change, too few voters would be reachable to form a quorum.
    Quorum {
        /// The number of voters that are reachable.
        active: usize,
        /// The number of voters that the group would have after the change.
        voters: usize,
    },
}

impl RaftAdminRequestError {
    /// Describes the error in a sentence, using `name_of` to turn a member id into a name.
    pub fn describe(&self, name_of: impl FnOnce(u64) -> String) -> String {
        match *self {
            Self::NotLeader => "this member does not lead the group".to_owned(),
            Self::Busy => "another change of the group is on its way".to_owned(),
            Self::Member(id) => format!("{} is not eligible for this change", name_of(id)),
            Self::Lagging { id, lag } => format!("{} is {lag} entries behind", name_of(id)),
            Self::Ineligible(id) => format!(
                "{} cannot lead now: it is stopping, or its disk is or has just been full or stalled",
                name_of(id)
            ),
            Self::Quorum { active, voters } => {
                format!("only {active} of {voters} voters would be reachable after this change")
            }
        }
    }
}

/// The state that this member keeps during one term as the leader.
#[derive(Clone, Copy)]
struct Leadership {
    term: u64,
    /// The index of the first entry that this member writes in the term.
    first_index: u64,
}

/// A processed `Ready` from the `raft` library, whose entries are not yet known to be persisted.
struct UnpersistedReady {
    number: u64,
    /// The index up to which the log must be persisted before this `Ready` counts as persisted. It
    /// is 0 if the `Ready` has no entries.
    last_index: u64,
}

/// One member of a Raft group. It wraps the state machine of the `raft` library, and adds the rules
/// that the library lacks.
///
/// Only one thread calls the member. When a call returns, the log and the state file have been
/// written. [`RaftMember::take_output`] then returns the actions that are left to the caller.
pub struct RaftMember<L: RaftEntryLog, F> {
    id: u64,
    raw_node: RawNode<RaftStorage<L>>,
    hard_state_store: F,
    gate: Arc<RaftProposalGate>,
    pending_actions: RaftPendingActions,
    preferred_leader: Option<u64>,
    election_timeout: Duration,
    /// Ticks since the start.
    ticks_since_start: u64,
    /// The commit index in the saved hard state.
    saved_commit_index: u64,
    /// The `Ready` values whose entries are not persisted yet, oldest first.
    unpersisted_readies: VecDeque<UnpersistedReady>,
    /// Acknowledgements that are held back until the entries that they acknowledge are persisted.
    acks_awaiting_persist: VecDeque<RaftPeerMessage>,
    /// A reusable buffer for the frames that are taken from the proposal gate.
    spare_frame_buffer: Vec<RaftEntryDescriptor>,
    /// The frames that have been proposed to the `raft` library, but that the log has not yet
    /// adopted as Raft entries.
    entries_being_proposed: VecDeque<RaftEntryDescriptor>,
    /// The membership change that is being proposed. The change is written to the log once the
    /// `raft` library has assigned it an index.
    pending_change: Option<RaftMembershipChange>,
    /// `None` while this member is not the leader.
    leadership: Option<Leadership>,
    /// Whether this member has opened the proposal gate since it last became the leader.
    has_enabled_proposals: bool,
    leader_transfer: Option<LeaderTransferState>,
    next_leader_transfer_tick: u64,
    reported_role: RaftRoleState,
    reported_commit: RaftCommitWatermark,
    votes: VoteTally,
    /// The term whose leader was elected with the votes of all voters, if such a term is known.
    unanimous_election_term: Option<u64>,
    /// The term and the candidate of the last vote that this member has granted since it was
    /// started.
    granted_vote: Option<(u64, u64)>,
    /// Whether this member knows where its log begins. A member with an empty volume learns that
    /// position from the leader.
    knows_log_start: bool,
    /// The `(index, term)` that this member's log must reach before the member counts as recovered.
    /// The leader sends this target in its response to a rejoin request.
    ///
    /// Normally, the index is the leader's commit index, read after this member started. But if
    /// this member has an empty volume, it is the index of a new entry that the leader wrote after
    /// that start.
    recovery_target: Option<(u64, u64)>,
    /// The tick at which this member last sent a rejoin request.
    last_rejoin_request_tick: u64,
    /// The tick at which the last message of each other member arrived.
    last_heard_tick_by_peer: BTreeMap<u64, u64>,
    /// Followers that have not responded since the last heartbeat to them.
    peers_owing_heartbeat_response: BTreeSet<u64>,
    /// The last tick at which a majority of the voters was recovered, and so could acknowledge
    /// entries. It is also reset while this member is not the leader.
    last_quorum_tick: u64,
    /// The newest known incarnation of each other member. An incarnation is a number that
    /// identifies one run of a member, from its start to its stop.
    incarnation_by_peer: BTreeMap<u64, u64>,
    /// The followers that have asked this leader to rejoin the group, each with the incarnation
    /// (run) that sent the request. This leader has already reset the follower's replication
    /// progress for that incarnation.
    rejoined_incarnation_by_peer: BTreeMap<u64, u64>,
    /// The catch-up target of each member that has an empty volume, as `(incarnation, index)`. The
    /// index is that of an entry written after this incarnation of the member started.
    catch_up_target_by_empty_peer: BTreeMap<u64, (u64, u64)>,
    /// The other members that have reported that they are still recovering, and so may not vote or
    /// acknowledge entries.
    recovering_peers: BTreeSet<u64>,
    /// Other members that reported that they must not lead.
    peers_ineligible_to_lead: BTreeSet<u64>,
    /// Whether this member is about to stop.
    is_stopping: bool,
    /// The log is considered full until this tick.
    log_full_until_tick: u64,
    /// The persisted index of the log at the last tick.
    last_persisted_index: u64,
    /// The last tick at which the persisted index advanced, or at which the whole log was
    /// persisted.
    last_persist_progress_tick: u64,
    /// The tick at which this member became ineligible to lead, or `None` if it may lead.
    ineligible_to_lead_since_tick: Option<u64>,
    /// The current election timeout in ticks.
    random_election_timeout_ticks: usize,
    /// The term, role and leader for which the current election timeout was drawn.
    state_at_last_timeout_draw: (u64, StateRole, u64),
    rng_state: u64,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Creates a member that uses `log`. The member gets a new *incarnation*: a number by which
    /// peers tell this start of the member from earlier starts.
    ///
    /// `saved` is the content of the member's state file. Without a state file, the member begins
    /// as [`RaftMemberDataLossState::Empty`], which means that it has an empty volume.
    pub fn new(
        settings: RaftSettings,
        saved: Option<HardState>,
        log: L,
        mut hard_state_store: F,
        gate: Arc<RaftProposalGate>,
    ) -> Result<Self, RaftMemberError> {
        // Save the new incarnation before any message can carry it.
        let hard_state = initial_hard_state(&settings, saved, &log)?;
        hard_state_store.save(&hard_state)?;

        let config = raft::Config {
            id: settings.id,
            election_tick: ticks_in(settings.election_timeout) as usize,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: hard_state.commit,
            max_size_per_msg: MAX_MESSAGE_WEIGHT,
            max_inflight_msgs: MAX_INFLIGHT,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            max_uncommitted_size: MAX_UNCOMMITTED_WEIGHT,
            max_committed_size_per_ready: MAX_COMMITTED_WEIGHT,
            ..raft::Config::default()
        };

        // A member with an empty volume has to learn from the leader where the log starts.
        let has_empty_volume =
            hard_state.data_loss_state == RaftMemberDataLossState::Empty && log.last_index() == 0;

        // Find where the committed part of the log ends. Only later commits will be reported as
        // new.
        let reported_commit = watermark(&log, hard_state.commit).ok_or(RaftMemberError::State(
            "the last committed entry cannot be read",
        ))?;
        let saved_commit = hard_state.commit;
        let term = hard_state.term;

        // Proposals pass through `gate`. Reject them until this member becomes the leader.
        gate.close(RaftProposalRejection::NotLeader);
        let storage = RaftStorage::new(log, hard_state)?;
        let mut member = Self {
            id: settings.id,
            raw_node: RawNode::new(&config, storage, &logger())?,
            hard_state_store,
            gate,
            pending_actions: RaftPendingActions::default(),
            preferred_leader: settings.preferred_leader,
            election_timeout: settings.election_timeout,
            ticks_since_start: 0,
            saved_commit_index: saved_commit,
            unpersisted_readies: VecDeque::new(),
            acks_awaiting_persist: VecDeque::new(),
            spare_frame_buffer: Vec::new(),
            entries_being_proposed: VecDeque::new(),
            pending_change: None,
            leadership: None,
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
            granted_vote: None,
            knows_log_start: !has_empty_volume,
            recovery_target: None,
            last_rejoin_request_tick: 0,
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
            last_persisted_index: 0,
            last_persist_progress_tick: 0,
            ineligible_to_lead_since_tick: None,
            random_election_timeout_ticks: 0,
            // A placeholder that forces the first draw of an election timeout, at the end of this
            // function. A timeout is drawn when the real (term, role, leader) differs from this
            // value, and no member starts as the leader.
            state_at_last_timeout_draw: (0, StateRole::Leader, 0),
            // Mix in the id, so that members with the same seed draw different timeouts.
            rng_state: settings.election_timeout_seed
                ^ settings.id.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        };

        let has_election_timer_fired = false;
        member.randomize_election_timeout(has_election_timer_fired);
        Ok(member)
    }

    /// Takes the actions that have accumulated since the last call.
    pub fn take_output(&mut self) -> RaftPendingActions {
        std::mem::take(&mut self.pending_actions)
    }

    /// The log.
    pub fn log(&self) -> &L {
        &self.raw_node.store().log
    }

    /// Returns the log mutably, so that retention can delete old entries. After moving the
    /// beginning of the log, the caller must call [`RaftMember::compacted`].
    pub fn log_mut(&mut self) -> &mut L {
        &mut self.raw_node.mut_store().log
    }

    /// The hard state.
    pub fn hard_state(&self) -> &HardState {
        &self.raw_node.store().hard_state
    }

    /// Returns the index up to which retention may move the beginning of the log. Entries up to
    /// this index are applied and persisted, so they are never truncated and rewritten at another
    /// position.
    pub fn applied_and_persisted_index(&self) -> u64 {
        self.raw_node
            .raft
            .raft_log
            .applied
            .min(self.log().persisted())
    }

    /// Tells the member that retention has moved the beginning of the log. The member drops the
    /// group configurations that applied only to the deleted entries.
    pub fn compacted(&mut self) -> Result<(), RaftMemberError> {
        let base = self.log().base().index;
        debug_assert!(base <= self.raw_node.raft.raft_log.applied);
        let hard_state = &mut self.raw_node.mut_store().hard_state;
        let obsolete_count = hard_state
            .memberships_by_start_index
            .partition_point(|(start_index, _)| *start_index <= base)
            .saturating_sub(1);
        if obsolete_count > 0 {
            hard_state
                .memberships_by_start_index
                .drain(..obsolete_count);
            self.save_hard_state()?;
        }
        Ok(())
    }

    /// Advances the time by one tick ([`TICK_MS`]). This may start a campaign, send heartbeats, or
    /// make a leader step down.
    pub fn tick(&mut self) -> Result<(), RaftMemberError> {
        self.ticks_since_start += 1;

        self.track_persistence();

        // The Raft library starts a campaign (an election) in the tick in which the election
        // timeout expires. If this member must not campaign, that tick is not passed to the
        // library.
        let must_not_campaign = self.must_not_campaign();
        let raft = &self.raw_node.raft;
        let is_leader = raft.state == StateRole::Leader;
        let is_about_to_campaign =
            !is_leader && raft.election_elapsed + 1 >= self.random_election_timeout_ticks;
        let has_election_timer_fired = if is_about_to_campaign && must_not_campaign {
            self.tick_without_campaign();
            false
        } else {
            // On a follower or a candidate, `tick` returns `true` when the election timer fires. On
            // a leader, `true` stands for other timers, such as the heartbeat timer.
            let has_any_timer_fired = self.raw_node.tick();
            has_any_timer_fired && !is_leader
        };

        self.randomize_election_timeout(has_election_timer_fired);
        self.process_ready(None)?;
        self.step_down_without_recovered_quorum()?;
        self.step_down_if_ineligible()?;
        self.run_follow_ups()?;

        // Save the commit index now and then, so that a restart has few entries to reread.
        if self.raw_node.raft.raft_log.applied >= self.saved_commit_index + SAVE_INTERVAL_ENTRIES {
            self.save_hard_state()?;
        }
        Ok(())
    }

    /// Advances this member by one tick without starting a campaign. This is used when the election
    /// timeout has expired, but the member must not campaign.
    fn tick_without_campaign(&mut self) {
        // Advance the library's election timer by hand. The library refuses to vote until
        // `election_elapsed` shows that the leader has been silent for an election timeout. If the
        // counter stopped, this member would never vote for another candidate.
        let raft = &mut self.raw_node.raft;
        raft.election_elapsed += 1;

        if self.is_stopping {
            // Forget the silent leader. Otherwise this member would delay its shutdown in order to
            // forward requests to that leader.
            raft.leader_id = raft::INVALID_ID;
        }
    }

    /// Handles a message from a peer. `frames` holds the encoded log entries that came with the
    /// message.
    ///
    /// A message that no correct member would send is dropped, as if it had been lost. Fails if the
    /// message shows that the leader lacks an entry that this member has committed.
    pub fn step(
        &mut self,
        mut message: RaftPeerMessage,
        frames: &[u8],
    ) -> Result<(), RaftMemberError> {
        // An *incarnation* is a number that grows with each start of a member.
        // `message.to_incarnation` is the incarnation that the peer remembers for this member. If
        // this member's volume was emptied, the remembered incarnation can be higher than the
        // current one. The peer would then drop this member's messages as outdated, so choose a
        // still higher incarnation.
        let is_addressed_to_this_member = message.to == self.id && message.from != self.id;
        if is_addressed_to_this_member && message.to_incarnation > self.incarnation() {
            self.bump_incarnation(message.to_incarnation)?;
        }

        // Reads of the log record their errors in the store. Discard any earlier error, so that the
        // checks below see only errors that this message causes. Discarding is safe, because the
        // Raft library retries the read that failed.
        let _ = self.raw_node.store().take_read_error();

        // Drop a message that the Raft library must not see. Fail if the leader's log contradicts
        // what this member has committed.
        if !self.validate_and_sanitize(&mut message, frames) {
            return Ok(());
        }
        if message.kind == RaftPeerMessageType::Append
            && self.leader_lacks_committed_entry(&message)?
        {
            return Err(RaftMemberError::State(
                "this member has committed entries that its group does not have, as after a restore from another backup: \
                 empty its volume, and it copies the group's log",
            ));
        }

        self.handle_by_kind(message, frames)?;

        // The message may have changed the term, the role or the leader, and may have left work for
        // the Raft library.
        let has_election_timer_fired = false;
        self.randomize_election_timeout(has_election_timer_fired);
        self.process_ready(None)?;
        self.run_follow_ups()
    }

    /// Passes a validated message to the handler for its kind.
    #[inline]
    fn handle_by_kind(
        &mut self,
        message: RaftPeerMessage,
        frames: &[u8],
    ) -> Result<(), RaftMemberError> {
        // A snapshot at index 0 replaces no entries. It only tells a member with an empty volume
        // the group's first membership.
        let is_membership_only_snapshot = message
            .snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.compaction_point.index == 0);
        let is_leader_of_message_term =
            self.leadership.is_some() && message.term == self.raw_node.raft.term;
        match message.kind {
            // With `Rejoin`, a member that may have lost data asks the leader how to recover. The
            // response has the log index that the member must reach before it may vote again.
            RaftPeerMessageType::Rejoin => self.handle_rejoin(&message)?,
            RaftPeerMessageType::RejoinResponse => {
                let answers_current_request = message.context == self.rejoin_context()
                    && message.term == self.raw_node.raft.term;
                if answers_current_request {
                    self.recovery_target = Some((message.index, message.term));
                }
            }
            RaftPeerMessageType::Snapshot if is_membership_only_snapshot => {
                self.adopt_first_membership(&message)?;
            }
            // A granted vote does not go straight to the Raft library. `count_vote` defers the vote
            // if the voter or this member may have lost data.
            RaftPeerMessageType::VoteResponse | RaftPeerMessageType::PreVoteResponse
                if !message.reject =>
            {
                self.count_vote(message)?
            }
            // On the leader, heartbeat responses and append responses also drive flow control,
            // which regulates how much is sent to the follower. These responses carry no entries
            // and no snapshot.
            RaftPeerMessageType::HeartbeatResponse if is_leader_of_message_term => {
                let entries = &[];
                let snapshot = None;
                self.step_heartbeat_response(to_raft(message, entries, snapshot))?;
            }
            RaftPeerMessageType::AppendResponse if is_leader_of_message_term => {
                self.limit_inflight(message.from);
                let entries = &[];
                let snapshot = None;
                self.step_raft(to_raft(message, entries, snapshot))?;
            }
            _ => self.step_and_process_ready(message, frames)?,
        }

        Ok(())
    }

    /// Passes a message to the Raft library, and writes the entries or the snapshot that the
    /// library accepts.
    ///
    /// A member is *recovering* if it may have lost data. If this member is recovering and the
    /// message came from the leader, this function also sends the leader a *rejoin request*, which
    /// asks how far the member must catch up.
    #[inline]
    fn step_and_process_ready(
        &mut self,
        mut message: RaftPeerMessage,
        frames: &[u8],
    ) -> Result<(), RaftMemberError> {
        // Keep everything that is needed after `to_raft` has consumed the message.
        let entries = std::mem::take(&mut message.entries);
        let snapshot = message.snapshot.take();
        let from = message.from;
        let term = message.term;
        let is_append = message.kind == RaftPeerMessageType::Append;
        let is_leader_message = is_append || message.kind == RaftPeerMessageType::Heartbeat;
        let was_elected_unanimously = message.elected_unanimously;
        let compares_logs = (is_append || snapshot.is_some()) && term >= self.raw_node.raft.term;

        self.step_raft(to_raft(message, &entries, snapshot.as_deref()))?;
        if compares_logs {
            // The library has compared this member's log with the leader's log. It treats a failed
            // read of the log as a mismatch, and would then drop acknowledged entries. So if a read
            // has failed, return the error before anything is written.
            self.raw_node.store().take_read_error()?;
        }

        // Remember whether all voters elected the leader. After such an election, no member has
        // more entries than the leader. So a recovering member can recover by following this
        // leader, even without a response to its rejoin request.
        if is_leader_message && was_elected_unanimously && term == self.raw_node.raft.term {
            self.unanimous_election_term = Some(term);
        }

        self.process_ready(Some(ReceivedRaftEntries {
            entries: &entries,
            frames,
            snapshot: snapshot.as_deref(),
        }))?;
        if is_leader_message && from == self.raw_node.raft.leader_id {
            self.request_rejoin_if_recovering();
        }
        Ok(())
    }

    /// Tells the member that [`RaftEntryLog::persisted`] may have moved.
    pub fn persisted(&mut self) -> Result<(), RaftMemberError> {
        self.process_ready(None)?;
        self.run_follow_ups()
    }

    /// Returns the state of this member, for operators and metrics.
    pub fn status(&self) -> RaftStatus {
        let raft = &self.raw_node.raft;
        let store = self.raw_node.store();

        // Only the leader tracks the progress of the other members.
        let mut peers: Vec<RaftPeerStatus> = Vec::new();
        if self.leadership.is_some() {
            let other_members = raft.prs().iter().filter(|&(&id, _)| id != self.id);
            peers.extend(other_members.map(|(&id, progress)| RaftPeerStatus {
                id,
                voter: raft.prs().conf().voters().contains(id),
                match_index: progress.matched,
                is_recently_active: self.is_active(id),
                may_vote_and_ack: !self.recovering_peers.contains(&id),
                may_lead: !self.peers_ineligible_to_lead.contains(&id),
            }));
            peers.sort_unstable_by_key(|peer| peer.id);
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

    /// Returns the number of unstable entries, which the `raft` library keeps in memory. This
    /// number stays bounded even if the disk hangs.
    pub fn unstable(&self) -> usize {
        self.raw_node.raft.raft_log.unstable.entries.len()
    }

    /// The role, the term and the leader.
    pub fn role(&self) -> RaftRoleState {
        let raft = &self.raw_node.raft;
        let leader = (raft.leader_id != 0).then_some(raft.leader_id);
        let role = match (self.leadership, leader) {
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

    /// Whether a message from the member `id` arrived within the last election timeout.
    fn is_active(&self, id: u64) -> bool {
        let since = self.ticks_since_start.saturating_sub(self.election_ticks());
        self.last_heard_tick_by_peer
            .get(&id)
            .is_some_and(|&tick| tick >= since)
    }

    fn data_loss_state(&self) -> RaftMemberDataLossState {
        self.raw_node.store().hard_state.data_loss_state
    }

    /// Whether this member has recovered, so that it may vote and acknowledge entries.
    fn is_recovered(&self) -> bool {
        self.data_loss_state() == RaftMemberDataLossState::Recovered
    }

    /// Saves the hard state: term, vote and commit index are durable when this returns.
    fn save_hard_state(&mut self) -> Result<(), RaftMemberError> {
        let raft = &self.raw_node.raft;
        let term = raft.term;
        let vote = raft.vote;
        let applied = raft.raft_log.applied;
        let hard_state = &mut self.raw_node.mut_store().hard_state;
        hard_state.term = term;
        hard_state.vote = vote;
        hard_state.commit = hard_state.commit.max(applied);
        self.saved_commit_index = hard_state.commit;
        self.hard_state_store.save(hard_state)?;
        Ok(())
    }

    /// Returns the next number of a SplitMix64 generator.
    fn next_random(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.rng_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Passes a message to the `raft` library. An error is ignored if it only means that the
    /// library dropped the message.
    fn step_raft(&mut self, message: Message) -> Result<(), RaftMemberError> {
        match self.raw_node.step(message) {
            Ok(()) | Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    fn incarnation(&self) -> u64 {
        self.raw_node.store().hard_state.incarnation
    }

    fn open_gate(&mut self) {
        let next = self.log().last_index() + 1;
        self.gate.committed(self.reported_commit.end_phy_offset);
        self.gate.open(self.raw_node.raft.term, next);
    }

    /// Processes each `Ready` (a batch of pending work) of the Raft library, in the order that Raft
    /// requires: saves the hard state (term, vote and commit index), writes the log, and then sends
    /// the messages.
    ///
    /// If a peer's message is being handled, `received` holds that message's entries and snapshot.
    fn process_ready(
        &mut self,
        mut received: Option<ReceivedRaftEntries<'_>>,
    ) -> Result<(), RaftMemberError> {
        self.advance_persisted();
        while self.raw_node.has_ready() {
            let mut ready = self.raw_node.ready();

            // The role or the term may have changed, so update what depends on them.
            let has_election_timer_fired = false;
            self.randomize_election_timeout(has_election_timer_fired);
            self.update_leadership()?;

            // Save a changed term or vote. A changed commit index alone need not be durable.
            if let Some(hard_state) = ready.hs() {
                let saved = &self.raw_node.store().hard_state;
                if hard_state.term != saved.term || hard_state.vote != saved.vote {
                    self.save_hard_state()?;
                }
            }

            // The library is given neither the complete snapshot nor the content of the entries,
            // so `ready` only says what to write. The data itself comes from `received`.
            let has_snapshot = !ready.snapshot().is_empty();
            if has_snapshot {
                let snapshot = received
                    .as_ref()
                    .and_then(|received| received.snapshot)
                    .ok_or(RaftMemberError::State(
                        "raft accepted a snapshot that was not received",
                    ))?;
                self.install_snapshot(snapshot)?;
            }

            // Write the entries. They reach the disk later, so queue this `Ready` until the log is
            // persisted up to `last_index`. `advance_persisted` then reports the `Ready` to the
            // library. Without entries, `last_index` stays 0, so there is nothing to wait for.
            let entries = ready.take_entries();
            let mut last_index = 0;
            if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                self.write_entries(first.index, &entries, received.take())?;
                last_index = last.index;
            }
            self.unpersisted_readies.push_back(UnpersistedReady {
                number: ready.number(),
                last_index,
            });

            // The library expects its "persisted messages" to be sent only after the `Ready` is
            // persisted. It is still safe to pass them to `send_raft_message` earlier, for two
            // reasons:
            // - The term and the vote were saved above.
            // - `send_raft_message` holds back each acknowledgement until the acknowledged entries
            //   are persisted.
            let mut messages = ready.take_messages();
            messages.append(&mut ready.take_persisted_messages());
            let committed_entries = ready.take_committed_entries();
            self.raw_node.advance_append_async(ready);

            // An installed snapshot is already durable and applied, so tell the library at once.
            if has_snapshot {
                self.advance_persisted();
                let snapshot_index = self.log().base().index;
                self.raw_node.advance_apply_to(snapshot_index);
            }

            // Check whether this member has recovered from a possible loss of data. Do so before
            // sending, because each message says whether its sender is still recovering.
            self.recover_if_caught_up()?;
            for message in messages {
                self.send_raft_message(message);
            }
            self.apply(&committed_entries)?;
            self.advance_persisted();
        }

        self.report_changes();
        Ok(())
    }

    /// Tells the `raft` library which `Ready` values are persisted, and sends the acknowledgements
    /// whose entries are now persisted.
    fn advance_persisted(&mut self) {
        let persisted_index = self.log().persisted();
        let mut last_persisted_ready = None;
        while let Some(ready) = self.unpersisted_readies.front() {
            if ready.last_index > persisted_index {
                break;
            }
            last_persisted_ready = Some(ready.number);
            self.unpersisted_readies.pop_front();
        }
        if let Some(number) = last_persisted_ready {
            self.raw_node.on_persist_ready(number);
        }

        // Send the acknowledgements whose entries are persisted. The queue is only roughly in index
        // order, but checking just its front is safe: an acknowledgement that is queued after one
        // with a higher index merely waits longer.
        while self
            .acks_awaiting_persist
            .front()
            .is_some_and(|ack| ack.index <= persisted_index)
        {
            if let Some(ack) = self.acks_awaiting_persist.pop_front() {
                self.send(ack);
            }
        }
    }

    /// Updates the leader's state if this member has lost or gained the leadership. This ensures
    /// that the proposal gate is open only while the member is the leader of the current term.
    fn update_leadership(&mut self) -> Result<(), RaftMemberError> {
        let raft = &self.raw_node.raft;
        let is_leader = raft.state == StateRole::Leader;
        if let Some(leadership) = self.leadership
            && (!is_leader || raft.term != leadership.term)
        {
            self.end_leadership()?;
        }
        if is_leader && self.leadership.is_none() {
            self.begin_leadership()?;
        }
        Ok(())
    }

    /// Clears the leader's state, closes the proposal gate, and drops the frames that did not
    /// become log entries.
    fn end_leadership(&mut self) -> Result<(), RaftMemberError> {
        self.leadership = None;
        self.has_enabled_proposals = false;
        self.leader_transfer = None;
        self.peers_owing_heartbeat_response.clear();
        self.rejoined_incarnation_by_peer.clear();
        self.catch_up_target_by_empty_peer.clear();

        self.gate.close(RaftProposalRejection::NotLeader);
        let proposed_frames: Vec<RaftEntryDescriptor> =
            self.entries_being_proposed.drain(..).collect();
        self.drop_frames(&proposed_frames)
    }

    /// Sets up the leader's state after an election. The proposal gate stays closed until the
    /// leader's first entry is committed.
    fn begin_leadership(&mut self) -> Result<(), RaftMemberError> {
        self.leadership = Some(Leadership {
            term: self.raw_node.raft.term,
            first_index: self.log().last_index() + 1,
        });

        if self.ineligible_to_lead_since_tick.is_some() {
            // This member was elected although it is ineligible to lead, usually because no other
            // member could be elected. Offer the leadership to another member at once. Also restart
            // the timeout after which an ineligible leader steps down.
            self.next_leader_transfer_tick = self.ticks_since_start;
            self.ineligible_to_lead_since_tick = Some(self.ticks_since_start);
        } else {
            self.next_leader_transfer_tick = self.ticks_since_start + FIRST_OFFER_TICKS;
        }

        // A sole voter receives no votes to count, but its election is unanimous.
        if self.raw_node.raft.prs().is_singleton() {
            self.unanimous_election_term = Some(self.raw_node.raft.term);
        }
        if !self.is_recovered() {
            // A recovering member is elected only if all voters voted for it. A voter does not vote
            // for a candidate whose log is behind its own. So no other member has more entries than
            // this member, and there is nothing left to recover.
            self.recover()?;
        }
        Ok(())
    }

    /// Does the work that follows each tick or event:
    ///
    /// - Checks whether this member has recovered from a possible loss of data.
    /// - Lets a new leader accept proposals.
    /// - Starts or continues a leadership transfer.
    /// - Reports changes of the role and the commit index.
    fn run_follow_ups(&mut self) -> Result<(), RaftMemberError> {
        self.recover_if_caught_up()?;
        let Some(leadership) = self.leadership else {
            // The remaining steps are for leaders. Any other member only reports changes of its
            // role and commit index.
            self.report_changes();
            return Ok(());
        };

        // A new leader accepts proposals once its first entry is committed, because all entries of
        // earlier leaders are then committed too. Proposals pass through a gate, so open that gate.
        let commit_index = self.raw_node.raft.raft_log.committed;
        if !self.has_enabled_proposals && commit_index >= leadership.first_index {
            self.has_enabled_proposals = true;
            self.report_changes();
            self.open_gate();
        }

        match self.leader_transfer {
            // A leadership transfer hands the leadership to a successor. First the leader waits
            // until all entries are committed and the successor `to` has them.
            Some(LeaderTransferState::Draining { to, until }) => {
                self.continue_draining(to, until)?
            }
            // The successor was asked to take over, but has not done so in time. Resume leading.
            Some(LeaderTransferState::Asked { until }) if self.ticks_since_start >= until => {
                self.end_transfer()
            }
            Some(LeaderTransferState::Asked { .. }) => {}
            None => {
                if self.start_transfer_if_due() {
                    // Run this function again, so that the new transfer takes its first step at
                    // once.
                    return self.run_follow_ups();
                }
            }
        }

        self.report_changes();
        Ok(())
    }

    /// Continues a leadership transfer. Once all entries are committed and `successor` has all of
    /// them, asks `successor` to take over. Abandons the transfer if that point is not reached by
    /// `deadline_tick`.
    fn continue_draining(
        &mut self,
        successor: u64,
        deadline_tick: u64,
    ) -> Result<(), RaftMemberError> {
        // Propose the frames that received an index before the proposal gate was closed.
        self.propose_frames()?;

        let raft = &self.raw_node.raft;
        let last_index = raft.raft_log.last_index();
        let match_index = raft
            .prs()
            .get(successor)
            .map_or(0, |progress| progress.matched);
        let is_drained = raft.raft_log.committed == last_index && match_index == last_index;

        if self.leadership.is_some() && is_drained {
            self.raw_node.transfer_leader(successor);
            let until = self.ticks_since_start + self.takeover_ticks();
            self.leader_transfer = Some(LeaderTransferState::Asked { until });
            self.process_ready(None)?;
        } else if self.ticks_since_start >= deadline_tick {
            self.end_transfer();
        }
        Ok(())
    }

    /// Offers the leadership to [`Self::transferee`] if an offer is due, and schedules the next
    /// offer. Returns whether a transfer has started.
    #[inline]
    fn start_transfer_if_due(&mut self) -> bool {
        let is_due =
            self.has_enabled_proposals && self.ticks_since_start >= self.next_leader_transfer_tick;
        if !is_due {
            return false;
        }
        let Some(transferee) = self.transferee() else {
            return false;
        };

        let has_started = self.transfer(transferee).is_ok();

        // Schedule the next offer. After a transfer has started, another offer is needed only if
        // the takeover fails. Each attempt pauses the producers, so wait a long time in that case.
        // Retry soon if the transfer has not started, or if this member is ineligible to lead.
        let retry_ticks = if has_started && self.ineligible_to_lead_since_tick.is_none() {
            FAILED_TAKEOVER_RETRY_TICKS
        } else {
            OFFER_RETRY_TICKS
        };
        self.next_leader_transfer_tick = self.ticks_since_start + retry_ticks;
        has_started
    }

    /// Adds the role and the commit index to the pending actions, if they have changed.
    fn report_changes(&mut self) {
        let role = self.role();
        if role != self.reported_role {
            self.reported_role = role;
            self.pending_actions.new_role = Some(role);
        }

        let commit_index = self.raw_node.raft.raft_log.committed;
        // If the committed entry cannot be read, do not report the commit index now. The next call
        // tries again.
        if commit_index > self.reported_commit.index
            && let Some(new_commit) = watermark(self.log(), commit_index)
        {
            debug_assert!(new_commit.end_phy_offset >= self.reported_commit.end_phy_offset);
            self.reported_commit = new_commit;
            self.pending_actions.new_commit = Some(new_commit);
            self.gate.committed(new_commit.end_phy_offset);
        }
    }
}

/// Returns the hard state with which the member starts. `saved` is the content of the member's
/// state file, or `None` if that file does not exist. Fails if the state file is inconsistent with
/// the log.
fn initial_hard_state(
    settings: &RaftSettings,
    saved: Option<HardState>,
    log: &impl RaftEntryLog,
) -> Result<HardState, RaftMemberError> {
    // The log starts after the compaction point. All earlier entries have been deleted.
    let compaction_point = log.base();
    let mut state = match saved {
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

    // The state file must know the membership at the start of the log.
    if state.conf_at(compaction_point.index).is_none() {
        return Err(RaftMemberError::State(
            "the state file is older than the log's beginning",
        ));
    }

    // The log may lack acknowledged entries if the settings say so, or if the log ends before the
    // saved commit index. Record that as the data loss state `LostTail`. If the member is already
    // marked `Empty` (it has lost its whole volume), `max` keeps that more severe state.
    if settings.may_have_lost_entries || state.commit > log.last_index() {
        state.data_loss_state = state.data_loss_state.max(RaftMemberDataLossState::LostTail);
    }

    // The incarnation is a number that must grow with each start of the member. It is normally the
    // current time, but it also grows if the clock was set back.
    state.incarnation = state.incarnation.saturating_add(1).max(settings.now_ms);

    // The Raft library needs a commit index within the log. Raising the index to the compaction
    // point is safe, because only committed entries are compacted.
    state.commit = state.commit.clamp(compaction_point.index, log.last_index());

    // A term is saved before any of its entries is written, so an entry with a higher term means
    // that the state file is outdated.
    let last_term = log.term(log.last_index());
    let is_state_file_current = last_term.is_some_and(|term| term <= state.term);
    if !is_state_file_current {
        return Err(RaftMemberError::State(
            "the log is newer than its state file",
        ));
    }
    Ok(state)
}

/// Forwards the log lines of the `raft` library, such as those about elections, to the broker's
/// logger.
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

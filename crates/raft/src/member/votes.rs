//! Elections: counts votes, and decides when this member campaigns.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::Message;

use super::messages::to_raft;
use super::{LEADERLESS_ELECTION_TICKS, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryLog};
use crate::message::{RaftPeerMessage, RaftPeerMessageType};

/// How many ticks (1 s) a leader may go without a majority of recovered voters before it steps
/// down. Voters that are still recovering may not acknowledge entries, but they can take part in
/// the next election.
const UNRECOVERED_TICKS: u64 = 50;
/// A member that loses the connection to its leader campaigns after a random delay of up to this
/// many ticks, so that two members rarely campaign at once.
const MAX_CAMPAIGN_DELAY_TICKS: u64 = 5;

/// The votes that this member got in one election.
#[derive(Debug, Default)]
pub(super) struct VoteTally {
    term: u64,
    kind: Option<RaftPeerMessageType>,
    granted_by: BTreeSet<u64>,
    deferred_vote_responses: Vec<Message>,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Reports that the connection to the member `id` broke.
    ///
    /// If `id` was the leader, this member campaigns soon, unless another message from the leader
    /// arrives first. If this member is the leader, it does not offer the leadership to `id` until
    /// a message from `id` arrives.
    pub fn peer_lost(&mut self, id: u64) {
        let jitter = 1 + self.next_random() % MAX_CAMPAIGN_DELAY_TICKS;
        let election_ticks = self.election_ticks() as usize;
        let raft = &mut self.raw_node.raft;
        if raft.state == StateRole::Leader {
            self.raw_node.report_unreachable(id);
            self.last_heard_tick_by_peer.remove(&id);
        } else if raft.leader_id == id && raft.election_elapsed < election_ticks {
            // Treat the minimum election timeout as elapsed, so that this member waits only for the
            // random jitter before it campaigns.
            raft.election_elapsed = election_ticks;
            self.random_election_timeout_ticks = election_ticks + jitter as usize;
            raft.set_randomized_election_timeout(self.random_election_timeout_ticks);
        }
    }

    /// Draws a new random election timeout when the role, term or leader has changed, or when a
    /// campaign begins (`has_timer_fired`). This overwrites the timeout that the Raft library drew,
    /// because the library's generator cannot be seeded, and because the library does not draw a
    /// new timeout for each campaign.
    ///
    /// While no leader is known, the minimum timeout should be shorter than usual, namely
    /// [`LEADERLESS_ELECTION_TICKS`]. The library supports just one minimum timeout. So this
    /// function starts the election timer with the difference between the two minimums already
    /// elapsed.
    pub(super) fn randomize_election_timeout(&mut self, has_timer_fired: bool) {
        let election_ticks = self.election_ticks() as usize;
        let raft = &self.raw_node.raft;
        let current_state = (raft.term, raft.state, raft.leader_id);

        if has_timer_fired || current_state != self.state_at_last_timeout_draw {
            self.state_at_last_timeout_draw = current_state;
            let is_leaderless = raft.leader_id == raft::INVALID_ID;
            let spread = if is_leaderless {
                LEADERLESS_ELECTION_TICKS
            } else {
                election_ticks
            };
            self.random_election_timeout_ticks =
                election_ticks + (self.next_random() % spread as u64) as usize;
            if is_leaderless {
                self.raw_node.raft.election_elapsed = election_ticks - LEADERLESS_ELECTION_TICKS;
            }
        }

        self.raw_node
            .raft
            .set_randomized_election_timeout(self.random_election_timeout_ticks);
    }

    /// Counts a vote that was granted to this member.
    ///
    /// A member is *recovering* if it may have lost data. Such a member may have forgotten entries
    /// or earlier votes, so a majority that includes it is not safe. Only a unanimous election is
    /// safe then. So if the voter or this member is recovering, the vote is deferred until all
    /// voters have granted their votes. Any other vote is passed to the Raft library at once.
    pub(super) fn count_vote(&mut self, response: RaftPeerMessage) -> Result<(), RaftMemberError> {
        if !self.is_vote_in_current_election(&response) {
            // Ignore a vote from another election or from a non-voter. Withholding it from the Raft
            // library is safe. The library would react only if the vote had a newer term, but a
            // granted vote always has a term in which this member itself asked for votes.
            return Ok(());
        }

        // Start a new tally when the term changes, or when the election moves from pre-votes to
        // votes.
        if (self.votes.term, self.votes.kind) != (response.term, Some(response.kind)) {
            self.votes = VoteTally {
                term: response.term,
                kind: Some(response.kind),
                ..VoteTally::default()
            };
        }

        let is_neither_recovering = self.is_recovered() && !response.is_sender_recovering;
        self.votes.granted_by.insert(response.from);
        let is_unanimous = self.have_all_voters_granted();

        // Remember a unanimous election. Pre-votes elect nobody, so they do not count for this.
        if is_unanimous && response.kind == RaftPeerMessageType::VoteResponse {
            self.unanimous_election_term = Some(response.term);
        }

        let entries = &[];
        let snapshot = None;
        let vote = to_raft(response, entries, snapshot);
        if is_unanimous {
            // All voters agree, so the deferred votes take effect too.
            for deferred_vote in std::mem::take(&mut self.votes.deferred_vote_responses) {
                self.step_raft(deferred_vote)?;
            }
            self.step_raft(vote)?;
        } else if is_neither_recovering {
            self.step_raft(vote)?;
        } else {
            self.votes.deferred_vote_responses.push(vote);
        }
        Ok(())
    }

    /// Whether a granted vote or pre-vote belongs to the current election, and comes from a voter.
    fn is_vote_in_current_election(&self, response: &RaftPeerMessage) -> bool {
        let raft = &self.raw_node.raft;
        let is_current = if response.kind == RaftPeerMessageType::PreVoteResponse {
            // A pre-vote carries the next term, not the current term.
            raft.state == StateRole::PreCandidate && response.term == raft.term + 1
        } else {
            // A leader still counts late votes, because they can make its election unanimous.
            raft.term == response.term
                && matches!(raft.state, StateRole::Candidate | StateRole::Leader)
        };
        is_current && raft.prs().conf().voters().contains(response.from)
    }

    /// Whether all other voters have granted their votes in the current tally.
    fn have_all_voters_granted(&self) -> bool {
        let voter_ids = self.raw_node.raft.prs().conf().voters().ids();
        voter_ids
            .iter()
            .all(|id| id == self.id || self.votes.granted_by.contains(&id))
    }

    /// Makes the leader step down if the recovered voters have not formed a majority for
    /// [`UNRECOVERED_TICKS`].
    ///
    /// Recovering voters may not acknowledge entries, so such a leader can commit nothing. No voter
    /// can finish recovering under such a leader either. A new election ends this deadlock: a
    /// candidate that gets the votes of all voters has the most up-to-date log, so the voters can
    /// then recover.
    pub(super) fn step_down_without_recovered_quorum(&mut self) -> Result<(), RaftMemberError> {
        let voters = &self.conf().voters;
        let recovered_count = voters
            .iter()
            .filter(|id| !self.recovering_peers.contains(id))
            .count();
        if self.leadership.is_none() || recovered_count >= raft::majority(voters.len()) {
            self.last_quorum_tick = self.ticks_since_start;
        } else if self.ticks_since_start >= self.last_quorum_tick + UNRECOVERED_TICKS {
            self.last_quorum_tick = self.ticks_since_start;
            let term = self.raw_node.raft.term;
            self.raw_node.raft.become_follower(term, raft::INVALID_ID);
            self.process_ready(None)?;
        }
        Ok(())
    }
}

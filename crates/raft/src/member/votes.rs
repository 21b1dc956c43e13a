//! Elections.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::Message;

use super::messages::to_raft;
use super::{LEADERLESS_ELECTION_TICKS, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryLog};
use crate::message::{RaftPeerMessage, RaftPeerMessageType};

/// A voter that is still recovering may not acknowledge entries. If the other voters are not a
/// majority, the leader steps down after this many ticks (1 s). Recovering voters can still take
/// part in the next election.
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
    /// Reports that the connection to the member `id` broke. If that member was the leader, this
    /// member campaigns soon, unless another message from the leader arrives. If this member is the
    /// leader, it does not offer the leadership to `id` until a message from `id` arrives.
    pub fn peer_lost(&mut self, id: u64) {
        let jitter = 1 + self.next_random() % MAX_CAMPAIGN_DELAY_TICKS;
        let election_ticks = self.election_ticks() as usize;
        let raft = &mut self.raw_node.raft;
        if raft.state == StateRole::Leader {
            self.raw_node.report_unreachable(id);
            self.last_heard_tick_by_peer.remove(&id);
        } else if raft.leader_id == id && raft.election_elapsed < election_ticks {
            // Treat the minimum election timeout as elapsed, so that this member campaigns after
            // only the random jitter.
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
    /// While no leader is known, the minimum timeout should be only [`LEADERLESS_ELECTION_TICKS`].
    /// The library supports just one minimum timeout, so the difference between the two is treated
    /// as already elapsed.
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
    /// A member that may have lost data is *recovering*. If neither the voter nor this member is
    /// recovering, the vote is passed to the Raft library at once. Otherwise the vote is deferred
    /// until all voters have granted their votes.
    pub(super) fn count_vote(&mut self, response: RaftPeerMessage) -> Result<(), RaftMemberError> {
        let raft = &self.raw_node.raft;
        // Ignore the vote unless it comes from a voter and belongs to the current election. A
        // pre-vote carries the next term, not the current term. A member that has already become
        // leader still counts late votes, because they can make its election unanimous.
        let is_current_election = match response.kind {
            RaftPeerMessageType::PreVoteResponse => {
                raft.state == StateRole::PreCandidate && response.term == raft.term + 1
            }
            _ => {
                raft.term == response.term
                    && matches!(raft.state, StateRole::Candidate | StateRole::Leader)
            }
        };
        if !is_current_election || !raft.prs().conf().voters().contains(response.from) {
            // It is safe to hide this response from the Raft library too. The library would react
            // only to a newer term, and a granted vote never carries a term that this member has
            // not asked for.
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

        let are_both_recovered = self.is_recovered() && !response.is_sender_recovering;
        self.votes.granted_by.insert(response.from);
        let is_unanimous = raft
            .prs()
            .conf()
            .voters()
            .ids()
            .iter()
            .all(|id| id == self.id || self.votes.granted_by.contains(&id));

        if is_unanimous && response.kind == RaftPeerMessageType::VoteResponse {
            self.unanimous_election_term = Some(response.term);
        }

        // Once all voters agree, the deferred votes take effect too.
        let vote = to_raft(response, &[], None);
        if is_unanimous {
            for deferred_vote in std::mem::take(&mut self.votes.deferred_vote_responses) {
                self.step_raft(deferred_vote)?;
            }
        }
        if are_both_recovered || is_unanimous {
            self.step_raft(vote)?;
        } else {
            self.votes.deferred_vote_responses.push(vote);
        }
        Ok(())
    }

    /// Makes the leader step down if, for [`UNRECOVERED_TICKS`], so many voters have been
    /// recovering that the others are not a majority.
    ///
    /// Recovering voters may not acknowledge entries, so such a leader can commit nothing, and no
    /// voter can recover under it. A new election resolves this. A candidate that gets the votes of
    /// all voters has the best log, so the voters can then recover.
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
            self.advance(None)?;
        }
        Ok(())
    }
}

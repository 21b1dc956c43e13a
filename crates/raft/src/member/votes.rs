//! Elections.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::Message;

use super::messages::to_raft;
use super::{LEADERLESS_ELECTION_TICKS, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryLog};
use crate::message::{RaftPeerMessage, RaftPeerMessageType};

/// If too few voters may acknowledge, the leader steps down after this many ticks: 1 s. All of them
/// can vote in the next election.
const UNRECOVERED_TICKS: u64 = 50;
/// Members that lose the connection to their leader campaign within this many ticks, at random, so
/// that rarely two do at once.
const LOST_TICKS: u64 = 5;

/// The votes that this member got in one election.
#[derive(Debug, Default)]
pub(super) struct VoteTally {
    term: u64,
    kind: Option<RaftPeerMessageType>,
    granted_by: BTreeSet<u64>,
    deferred_vote_responses: Vec<Message>,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Reports that the connection to a member broke. If that member led, this one campaigns soon
    /// unless it gets another message of it. A leader offers it no leadership until then.
    pub fn peer_lost(&mut self, id: u64) {
        let jitter = 1 + self.random() % LOST_TICKS;
        let election_ticks = self.election_ticks() as usize;
        let raft = &mut self.raw_node.raft;
        if raft.state == StateRole::Leader {
            self.raw_node.report_unreachable(id);
            self.last_heard_tick_by_peer.remove(&id);
        } else if raft.leader_id == id && raft.election_elapsed < election_ticks {
            raft.election_elapsed = election_ticks;
            self.random_election_timeout_ticks = election_ticks + jitter as usize;
            raft.set_randomized_election_timeout(self.random_election_timeout_ticks);
        }
    }

    /// Draws the election time-out. The library draws it from a generator without a seed, and not
    /// for each campaign; we draw it when role, term or leader change and when a campaign begins.
    ///
    /// The library has one shortest time-out. While no leader is known, most of it counts as
    /// elapsed.
    pub(super) fn randomize_election_timeout(&mut self, fired: bool) {
        let election_ticks = self.election_ticks() as usize;
        let raft = &self.raw_node.raft;
        let now = (raft.term, raft.state, raft.leader_id);
        if fired || now != self.state_at_last_timeout_draw {
            self.state_at_last_timeout_draw = now;
            let seeks = now.2 == raft::INVALID_ID;
            let spread = if seeks {
                LEADERLESS_ELECTION_TICKS
            } else {
                election_ticks
            };
            self.random_election_timeout_ticks =
                election_ticks + (self.random() % spread as u64) as usize;
            if seeks {
                self.raw_node.raft.election_elapsed = election_ticks - LEADERLESS_ELECTION_TICKS;
            }
        }
        self.raw_node
            .raft
            .set_randomized_election_timeout(self.random_election_timeout_ticks);
    }

    /// Counts a granted vote. It counts at once if both members may vote and acknowledge. Otherwise
    /// it counts when all voters have granted theirs.
    pub(super) fn count_vote(&mut self, m: RaftPeerMessage) -> Result<(), RaftMemberError> {
        let raft = &self.raw_node.raft;
        // A pre-vote is for the next term.
        let current = match m.kind {
            RaftPeerMessageType::PreVoteResponse => {
                raft.state == StateRole::PreCandidate && m.term == raft.term + 1
            }
            _ => {
                raft.term == m.term
                    && matches!(raft.state, StateRole::Candidate | StateRole::Leader)
            }
        };
        if !current || !raft.prs().conf().voters().contains(m.from) {
            // Such a response could matter only by a newer term, and a granted vote never has one
            // that was not asked for.
            return Ok(());
        }
        if (self.votes.term, self.votes.kind) != (m.term, Some(m.kind)) {
            self.votes = VoteTally {
                term: m.term,
                kind: Some(m.kind),
                ..VoteTally::default()
            };
        }
        let counts = self.sound() && !m.is_sender_recovering;
        self.votes.granted_by.insert(m.from);
        let all = raft
            .prs()
            .conf()
            .voters()
            .ids()
            .iter()
            .all(|id| id == self.id || self.votes.granted_by.contains(&id));
        let kind = m.kind;
        let term = m.term;
        let m = to_raft(m, &[], None);
        if all && kind == RaftPeerMessageType::VoteResponse {
            self.unanimous_election_term = Some(term);
        }
        if counts || all {
            let withheld = if all {
                std::mem::take(&mut self.votes.deferred_vote_responses)
            } else {
                Vec::new()
            };
            for m in withheld.into_iter().chain([m]) {
                self.step_raft(m)?;
            }
        } else {
            self.votes.deferred_vote_responses.push(m);
        }
        Ok(())
    }

    /// Lets the leader step down if too few voters may acknowledge. It could commit nothing, and
    /// none of them could recover under it. All can vote in a new election, and its winner has the
    /// longest log.
    pub(super) fn step_down_without_recovered_quorum(&mut self) -> Result<(), RaftMemberError> {
        let voters = &self.conf().voters;
        let sure = voters
            .iter()
            .filter(|id| !self.recovering_peers.contains(id))
            .count();
        if self.leader_term_and_first_index.is_none() || sure >= raft::majority(voters.len()) {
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

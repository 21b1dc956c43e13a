//! Leadership transfer.

use super::{MAX_LAG_ENTRIES, RaftAdminRequestError, RaftMember};
use crate::entry::{HardStateStore, RaftEntryLog};
use crate::gate::RaftProposalRejection;

/// Ticks until the leadership is offered to the preferred member: after an election (1 s), after
/// the member was not ready (140 ms), and after it did not take over (10 s).
pub(super) const FIRST_OFFER_TICKS: u64 = 50;
pub(super) const OFFER_TICKS: u64 = 7;
pub(super) const PREFER_TICKS: u64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaderTransferState {
    /// The gate is closed, and entries are still to be committed.
    Draining { to: u64, until: u64 },
    /// The successor was asked to take over.
    Asked { until: u64 },
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Transfers the leadership: closes the gate, waits until all entries are committed, and asks
    /// the other member to take over. The wait is given up after a quarter of the election
    /// time-out, the takeover after half of it.
    /// [`RaftPendingActions::new_role`](super::RaftPendingActions::new_role) reports that it is complete.
    pub fn transfer(&mut self, to: u64) -> Result<(), RaftAdminRequestError> {
        if self.leader_term_and_first_index.is_none() || !self.has_enabled_proposals {
            return Err(RaftAdminRequestError::NotLeader);
        }
        if self.leader_transfer.is_some() {
            return Err(RaftAdminRequestError::Busy);
        }
        let raft = &self.raw_node.raft;
        let progress = raft
            .prs()
            .get(to)
            .filter(|_| raft.prs().conf().voters().contains(to) && to != self.id);
        let Some(progress) = progress else {
            return Err(RaftAdminRequestError::Member(to));
        };
        if self.peers_ineligible_to_lead.contains(&to) {
            return Err(RaftAdminRequestError::Unfit(to));
        }
        let lag = raft.raft_log.last_index() - progress.matched;
        if !self.active(to) || lag > MAX_LAG_ENTRIES || self.recovering_peers.contains(&to) {
            return Err(RaftAdminRequestError::Lagging { id: to, lag });
        }
        self.proposal_sequencer.close(RaftProposalRejection::Paused);
        self.leader_transfer = Some(LeaderTransferState::Draining {
            to,
            until: self.ticks_since_start + self.drain_ticks(),
        });
        Ok(())
    }

    /// The successor must have all entries within this time, in which the group takes no sends.
    fn drain_ticks(&self) -> u64 {
        self.election_ticks() / 4
    }

    /// The gate stays closed for this long after the successor was asked. The request cannot be
    /// taken back, so a late successor leaves the outcome of all later sends unknown.
    pub(super) fn takeover_ticks(&self) -> u64 {
        self.election_ticks() / 2
    }

    /// The member that should take over if there is no other reason to choose: the one with the
    /// most entries, and of several the preferred one.
    pub fn successor(&self) -> Option<u64> {
        let raft = &self.raw_node.raft;
        let voters = raft.prs().conf().voters();
        raft.prs()
            .iter()
            .filter(|&(&id, _)| id != self.id && voters.contains(id) && self.may_lead(id))
            .max_by_key(|&(&id, p)| (p.matched, Some(id) == self.preferred_leader, id))
            .map(|(&id, _)| id)
    }

    /// The member to which a leader offers the leadership by itself: the preferred leader, or any
    /// successor if this member must not lead.
    pub(super) fn transferee(&self) -> Option<u64> {
        match self.ineligible_to_lead_since_tick {
            Some(_) => self.successor(),
            None => self.preferred_leader.filter(|&to| to != self.id),
        }
    }

    pub(super) fn end_transfer(&mut self) {
        self.leader_transfer = None;
        self.raw_node.raft.abort_leader_transfer();
        if self.has_enabled_proposals {
            self.open_gate();
        }
    }
}

//! Transfers the leadership to another member.

use super::{MAX_LAG_ENTRIES, RaftAdminRequestError, RaftMember};
use crate::entry::{HardStateStore, RaftEntryLog};
use crate::gate::RaftProposalRejection;

/// After an election, the new leader waits for this many ticks (1 s) before it first offers the
/// leadership to the preferred member.
pub(super) const FIRST_OFFER_TICKS: u64 = 50;
/// If a member was not ready to take over the leadership, the leader offers the leadership again
/// after this many ticks (140 ms).
pub(super) const OFFER_RETRY_TICKS: u64 = 7;
/// If the preferred member has failed to take over the leadership, the leader offers the leadership
/// again after this many ticks (10 s).
pub(super) const FAILED_TAKEOVER_RETRY_TICKS: u64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaderTransferState {
    /// The proposal gate is closed, so no new entries are accepted. The leader waits for all
    /// entries to be committed and to reach the successor `to`, but at most until the tick `until`.
    Draining { to: u64, until: u64 },
    /// The successor was asked to take over, and has until the tick `until` to do so.
    Asked { until: u64 },
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Starts a leadership transfer: closes the proposal gate, waits until all entries are
    /// committed, and asks the member `to` to take over. The wait may take a quarter of the
    /// election timeout, and the takeover may take half of the election timeout.
    /// [`RaftPendingActions::new_role`](super::RaftPendingActions::new_role) reports when the
    /// transfer is complete.
    pub fn transfer(&mut self, to: u64) -> Result<(), RaftAdminRequestError> {
        if self.leadership.is_none() || !self.has_enabled_proposals {
            return Err(RaftAdminRequestError::NotLeader);
        }
        if self.leader_transfer.is_some() {
            return Err(RaftAdminRequestError::Busy);
        }

        // The successor must be another voter that is eligible to lead, active, recovered and
        // nearly caught up.
        let raft = &self.raw_node.raft;
        let is_other_voter = raft.prs().conf().voters().contains(to) && to != self.id;
        let progress = match raft.prs().get(to) {
            Some(progress) if is_other_voter => progress,
            _ => return Err(RaftAdminRequestError::Member(to)),
        };
        if self.peers_ineligible_to_lead.contains(&to) {
            return Err(RaftAdminRequestError::Ineligible(to));
        }
        let lag = raft.raft_log.last_index() - progress.matched;
        if !self.is_active(to) || lag > MAX_LAG_ENTRIES || self.recovering_peers.contains(&to) {
            return Err(RaftAdminRequestError::Lagging { id: to, lag });
        }

        // Stop accepting new frames. `run_follow_ups` carries out the remaining steps.
        self.gate.close(RaftProposalRejection::Paused);
        self.leader_transfer = Some(LeaderTransferState::Draining {
            to,
            until: self.ticks_since_start + self.drain_ticks(),
        });
        Ok(())
    }

    /// How many ticks a leadership transfer waits for the successor to receive all entries. The
    /// group accepts no messages in the meantime.
    fn drain_ticks(&self) -> u64 {
        self.election_ticks() / 4
    }

    /// The number of ticks for which the proposal gate stays closed after the successor was asked
    /// to take over. That request cannot be withdrawn. If the successor takes over after the gate
    /// has reopened, any message that was accepted in between may or may not be committed.
    pub(super) fn takeover_ticks(&self) -> u64 {
        self.election_ticks() / 2
    }

    /// Returns the default successor: the eligible voter with the most entries. In a tie, the
    /// preferred leader wins.
    pub fn successor(&self) -> Option<u64> {
        let raft = &self.raw_node.raft;
        let voters = raft.prs().conf().voters();
        raft.prs()
            .iter()
            .filter(|&(&id, _)| id != self.id && voters.contains(id) && self.may_lead(id))
            .max_by_key(|&(&id, progress)| {
                (progress.matched, Some(id) == self.preferred_leader, id)
            })
            .map(|(&id, _)| id)
    }

    /// Returns the member to which this leader offers the leadership on its own initiative.
    /// Normally this is the preferred leader. But if this leader has become ineligible to lead, it
    /// is the result of [`Self::successor`].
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

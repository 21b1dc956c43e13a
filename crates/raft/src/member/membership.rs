//! Membership changes.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType};

use super::{MAX_LAG_ENTRIES, RaftAdminRequestError, RaftMember, RaftMemberError};
use crate::entry::{
    HardStateStore, MAX_ADDRESS, MAX_MEMBERS, Membership, RaftEntryLog, RaftMembershipChange,
};
use crate::gate::RaftProposalRejection;

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Proposes one membership change and returns its index. The change is in force when
    /// [`RaftPendingActions::new_membership`](super::RaftPendingActions::new_membership) reports
    /// it.
    pub fn propose(
        &mut self,
        change: RaftMembershipChange,
    ) -> Result<Result<u64, RaftAdminRequestError>, RaftMemberError> {
        if let Err(refused) = self.allowed(&change) {
            return Ok(Err(refused));
        }
        // Frames that have an index come before the change. The gate opens again behind it.
        self.proposal_sequencer.close(RaftProposalRejection::Paused);
        self.propose_frames()?;
        if self.leader_term_and_first_index.is_none() {
            return Ok(Err(RaftAdminRequestError::NotLeader));
        }
        let index = self.raw_node.raft.raft_log.last_index() + 1;
        let mut proposal = ConfChange::default();
        proposal.set_node_id(change.id());
        proposal.set_change_type(change_type(&change));
        self.pending_change = Some(change);
        let proposed = self.raw_node.propose_conf_change(Vec::new(), proposal);
        self.advance(None)?;
        self.pending_change = None;
        if self.leader_term_and_first_index.is_some() && self.has_enabled_proposals {
            self.open_gate();
        }
        self.follow_up()?;
        Ok(proposed
            .map(|()| index)
            .map_err(|_| RaftAdminRequestError::Busy))
    }

    pub(super) fn conf(&self) -> &Membership {
        static NOBODY: Membership = Membership {
            voters: Vec::new(),
            learners: Vec::new(),
            addresses: BTreeMap::new(),
        };
        self.raw_node
            .store()
            .hard_state
            .conf()
            .map_or(&NOBODY, |(_, conf)| conf)
    }

    fn allowed(&self, change: &RaftMembershipChange) -> Result<(), RaftAdminRequestError> {
        if self.leader_term_and_first_index.is_none() || !self.has_enabled_proposals {
            return Err(RaftAdminRequestError::NotLeader);
        }
        let raft = &self.raw_node.raft;
        if self.leader_transfer.is_some() || raft.has_pending_conf() {
            return Err(RaftAdminRequestError::Busy);
        }
        let conf = self.conf();
        let id = change.id();
        let next = conf.after(change);
        match change {
            RaftMembershipChange::AddLearner { address, .. } => {
                let room = next.voters.len() + next.learners.len() <= MAX_MEMBERS;
                if conf.contains(id) || id == 0 || !room || address.len() > MAX_ADDRESS {
                    return Err(RaftAdminRequestError::Member(id));
                }
            }
            RaftMembershipChange::Promote { .. } => {
                let Some(progress) = raft.prs().get(id).filter(|_| conf.learners.contains(&id))
                else {
                    return Err(RaftAdminRequestError::Member(id));
                };
                let lag = raft.raft_log.last_index().saturating_sub(progress.matched);
                if lag > MAX_LAG_ENTRIES || !self.active(id) || self.recovering_peers.contains(&id)
                {
                    return Err(RaftAdminRequestError::Lagging { id, lag });
                }
            }
            RaftMembershipChange::Remove { .. } => {
                if !conf.contains(id) || id == self.id {
                    return Err(RaftAdminRequestError::Member(id));
                }
                let active = next
                    .voters
                    .iter()
                    .filter(|&&v| v == self.id || self.active(v))
                    .count();
                if active < raft::majority(next.voters.len()) {
                    return Err(RaftAdminRequestError::Quorum {
                        active,
                        voters: next.voters.len(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Applies committed entries that are persisted here: their membership changes are in force
    /// from now on.
    pub(super) fn apply(&mut self, committed: &[Entry]) -> Result<(), RaftMemberError> {
        let Some(last) = committed.last() else {
            return Ok(());
        };
        for entry in committed {
            let known = self
                .raw_node
                .store()
                .hard_state
                .conf()
                .map_or(0, |(from, _)| *from);
            if entry.get_entry_type() != EntryType::EntryConfChange || entry.index <= known {
                continue;
            }
            let log = self.log();
            let payload = match log.entry(entry.index) {
                Some(d) => log.payload(&d)?,
                None => {
                    return Err(RaftMemberError::State(
                        "a change of the membership cannot be read",
                    ));
                }
            };
            let change = RaftMembershipChange::decode(&payload)
                .ok_or(RaftMemberError::State("a change of the membership is none"))?;
            let mut applied = ConfChange::default();
            applied.set_node_id(change.id());
            applied.set_change_type(change_type(&change));
            self.raw_node.apply_conf_change(&applied)?;
            let next = self.conf().after(&change);
            let store = self.raw_node.mut_store();
            store.unapplied_conf_change_indices.remove(&entry.index);
            store
                .hard_state
                .memberships_by_start_index
                .push((entry.index, next.clone()));
            store.hard_state.commit = store.hard_state.commit.max(entry.index);
            if matches!(change, RaftMembershipChange::Remove { .. }) {
                self.rejoined_incarnation_by_peer.remove(&change.id());
                self.catch_up_target_by_empty_peer.remove(&change.id());
                self.recovering_peers.remove(&change.id());
            }
            self.pending_actions.new_membership = Some(next);
            self.save()?;
        }
        self.raw_node.advance_apply_to(last.index);
        if self.leader_term_and_first_index.is_some() && !self.conf().contains(self.id) {
            // An earlier leader proposed the removal of this one. The library would let it keep the
            // leadership without accepting proposals.
            if let Some(to) = self.successor() {
                self.raw_node.raft.send_timeout_now(to);
            }
            let term = self.raw_node.raft.term;
            self.raw_node.raft.become_follower(term, raft::INVALID_ID);
        }
        Ok(())
    }
}

fn change_type(change: &RaftMembershipChange) -> ConfChangeType {
    match change {
        RaftMembershipChange::AddLearner { .. } => ConfChangeType::AddLearnerNode,
        RaftMembershipChange::Promote { .. } => ConfChangeType::AddNode,
        RaftMembershipChange::Remove { .. } => ConfChangeType::RemoveNode,
    }
}

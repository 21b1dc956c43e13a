//! Changes to the membership of the Raft group.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType};

use super::{MAX_LAG_ENTRIES, RaftAdminRequestError, RaftMember, RaftMemberError};
use crate::entry::{
    HardStateStore, MAX_ADDRESS, MAX_MEMBERS, Membership, RaftEntryLog, RaftMembershipChange,
};
use crate::gate::RaftProposalRejection;

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Proposes one membership change and returns the index of its log entry. The change is in
    /// force once [`RaftPendingActions::new_membership`](super::RaftPendingActions::new_membership)
    /// reports it.
    ///
    /// The inner error rejects only this request. The outer error means that the member must stop.
    pub fn propose(
        &mut self,
        change: RaftMembershipChange,
    ) -> Result<Result<u64, RaftAdminRequestError>, RaftMemberError> {
        if let Err(error) = self.check_change(&change) {
            return Ok(Err(error));
        }

        // The change must take the next free index of the log. But the send path also takes
        // indices: the proposal gate assigns one to each appended frame. So close the gate until
        // the change is written. Frames that already have an index precede the change, so propose
        // them first.
        self.gate.close(RaftProposalRejection::Paused);
        self.propose_frames()?;
        if self.leadership.is_none() {
            return Ok(Err(RaftAdminRequestError::NotLeader));
        }

        // The `raft` crate is given only the type of the change and the member's id.
        // `process_ready` takes the complete change from `pending_change` and writes it to the log.
        let index = self.raw_node.raft.raft_log.last_index() + 1;
        let proposal = to_conf_change(&change);
        self.pending_change = Some(change);
        let proposal_result = self.raw_node.propose_conf_change(Vec::new(), proposal);
        self.process_ready(None)?;
        self.pending_change = None;

        // Reopen the gate, if this member still leads and had opened the gate before.
        if self.leadership.is_some() && self.has_enabled_proposals {
            self.open_gate();
        }
        self.run_follow_ups()?;
        Ok(proposal_result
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

    /// Checks whether this member may propose `change` now. `RaftAdminRequestError::Member` means
    /// that the change is invalid for the member that it names.
    fn check_change(&self, change: &RaftMembershipChange) -> Result<(), RaftAdminRequestError> {
        if self.leadership.is_none() || !self.has_enabled_proposals {
            return Err(RaftAdminRequestError::NotLeader);
        }
        let raft = &self.raw_node.raft;
        if self.leader_transfer.is_some() || raft.has_pending_conf() {
            return Err(RaftAdminRequestError::Busy);
        }

        let conf = self.conf();
        let target_id = change.id();
        let next_conf = conf.after(change);
        match change {
            RaftMembershipChange::AddLearner { address, .. } => {
                let is_valid_new_id = target_id != 0 && !conf.contains(target_id);
                let has_room = next_conf.voters.len() + next_conf.learners.len() <= MAX_MEMBERS;
                let can_add = is_valid_new_id && has_room && address.len() <= MAX_ADDRESS;
                if !can_add {
                    return Err(RaftAdminRequestError::Member(target_id));
                }
            }
            RaftMembershipChange::Promote { .. } => {
                let progress = match raft.prs().get(target_id) {
                    Some(progress) if conf.learners.contains(&target_id) => progress,
                    _ => return Err(RaftAdminRequestError::Member(target_id)),
                };

                // Once promoted, the learner counts toward the majority, so it must be able to
                // acknowledge new entries soon. It must not lag far behind, must have been heard
                // from recently (`is_active`), and must not still be recovering from a loss of
                // data.
                let lag = raft.raft_log.last_index().saturating_sub(progress.matched);
                let is_ready = lag <= MAX_LAG_ENTRIES
                    && self.is_active(target_id)
                    && !self.recovering_peers.contains(&target_id);
                if !is_ready {
                    return Err(RaftAdminRequestError::Lagging { id: target_id, lag });
                }
            }
            RaftMembershipChange::Remove { .. } => {
                if !conf.contains(target_id) || target_id == self.id {
                    return Err(RaftAdminRequestError::Member(target_id));
                }

                // A majority of the remaining voters must be reachable, or the group could commit
                // nothing.
                let active = next_conf
                    .voters
                    .iter()
                    .filter(|&&voter| voter == self.id || self.is_active(voter))
                    .count();
                if active < raft::majority(next_conf.voters.len()) {
                    return Err(RaftAdminRequestError::Quorum {
                        active,
                        voters: next_conf.voters.len(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Applies entries that are committed and that this member has persisted. Their membership
    /// changes are in force from now on.
    pub(super) fn apply(&mut self, committed_entries: &[Entry]) -> Result<(), RaftMemberError> {
        let Some(last_entry) = committed_entries.last() else {
            return Ok(());
        };

        // Apply the membership changes. Skip those that the saved membership already includes,
        // which are the changes up to `conf_index`.
        for entry in committed_entries {
            let conf_index = self
                .hard_state()
                .conf()
                .map_or(0, |(start_index, _)| *start_index);
            if entry.get_entry_type() == EntryType::EntryConfChange && entry.index > conf_index {
                self.apply_change(entry.index)?;
            }
        }
        self.raw_node.advance_apply_to(last_entry.index);

        if self.leadership.is_some() && !self.conf().contains(self.id) {
            // This member leads, but is no longer in the configuration. That happens if an earlier
            // leader proposed to remove this member, and this member was elected before the removal
            // took effect. The `raft` crate would keep this member as the leader, but would reject
            // all proposals. So ask a successor to start an election, and step down.
            if let Some(successor) = self.successor() {
                self.raw_node.raft.send_timeout_now(successor);
            }
            let term = self.raw_node.raft.term;
            self.raw_node.raft.become_follower(term, raft::INVALID_ID);
        }
        Ok(())
    }

    /// Applies the membership change at `index`, and saves the result in the hard state.
    fn apply_change(&mut self, index: u64) -> Result<(), RaftMemberError> {
        let log = self.log();
        let descriptor = log.entry(index).ok_or(RaftMemberError::State(
            "a change of the membership cannot be read",
        ))?;
        let payload = log.payload(&descriptor)?;
        let change = RaftMembershipChange::decode(&payload).ok_or(RaftMemberError::State(
            "a membership change in the log is malformed",
        ))?;
        self.raw_node.apply_conf_change(&to_conf_change(&change))?;

        let membership = self.conf().after(&change);
        let store = self.raw_node.mut_store();
        store.unapplied_conf_change_indices.remove(&index);
        store
            .hard_state
            .memberships_by_start_index
            .push((index, membership.clone()));
        store.hard_state.commit = store.hard_state.commit.max(index);

        if let RaftMembershipChange::Remove { id } = change {
            self.rejoined_incarnation_by_peer.remove(&id);
            self.catch_up_target_by_empty_peer.remove(&id);
            self.recovering_peers.remove(&id);
        }

        self.pending_actions.new_membership = Some(membership);
        self.save_hard_state()
    }
}

/// Converts a membership change to the `ConfChange` of raft-rs.
fn to_conf_change(change: &RaftMembershipChange) -> ConfChange {
    let mut conf_change = ConfChange::default();
    conf_change.set_node_id(change.id());
    conf_change.set_change_type(match change {
        RaftMembershipChange::AddLearner { .. } => ConfChangeType::AddLearnerNode,
        RaftMembershipChange::Promote { .. } => ConfChangeType::AddNode,
        RaftMembershipChange::Remove { .. } => ConfChangeType::RemoveNode,
    });
    conf_change
}

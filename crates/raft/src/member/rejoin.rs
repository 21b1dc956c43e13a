//! The return of a member that lost its votes or the tail of its log, until it may vote and
//! acknowledge again.

use raft::eraftpb::{ConfChange, ConfChangeType, Entry, Message, MessageType};

use super::{HEARTBEAT_TICKS, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryLog, RaftMemberDataLossState};
use crate::gate::RaftProposalRejection;
use crate::message::{RaftPeerMessage, RaftPeerMessageType, RaftSnapshotMetadata};

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Lets this member vote and acknowledge from now on.
    pub(super) fn recover(&mut self) -> Result<(), RaftMemberError> {
        let raft = &mut self.raw_node.raft;
        if raft.vote == 0 && raft.leader_id != 0 {
            // The member may have voted in this term before its volume was emptied. It must not
            // vote for another candidate.
            raft.vote = raft.leader_id;
        }
        self.raw_node.mut_store().hard_state.data_loss_state = RaftMemberDataLossState::Recovered;
        self.knows_log_start = true;
        self.save()
    }

    /// Raises the number of this session. An earlier session, from before the volume was emptied,
    /// has a higher one because the clock was set back, and members that know it would drop the
    /// messages of this session.
    pub(super) fn bump_session(&mut self, session: u64) -> Result<(), RaftMemberError> {
        self.raw_node.mut_store().hard_state.incarnation = session.saturating_add(1);
        self.save()
    }

    pub(super) fn rejoin_context(&self) -> Vec<u8> {
        let mut context = self.id.to_be_bytes().to_vec();
        context.extend_from_slice(&self.session().to_be_bytes());
        context
    }

    /// Reports to the leader that this member lost something, and asks for the commit index.
    pub(super) fn request_rejoin(&mut self) {
        let answered = self.knows_log_start
            && self
                .recovery_read_index_and_term
                .is_some_and(|(_, term)| term == self.raw_node.raft.term);
        // The request is not repeated with each heartbeat, because the leader needs a round of
        // heartbeats for its response.
        if self.sound()
            || answered
            || self.ticks_since_start < self.read_index_request_tick + HEARTBEAT_TICKS as u64
        {
            return;
        }
        self.read_index_request_tick = self.ticks_since_start;
        let mut m = RaftPeerMessage::new(
            RaftPeerMessageType::Rejoin,
            self.id,
            self.raw_node.raft.leader_id,
        );
        m.term = self.raw_node.raft.term;
        m.index = if self.knows_log_start {
            self.log().last_index()
        } else {
            0
        };
        m.context = self.rejoin_context();
        self.send(m);
    }

    /// Answers a follower that lost something: the leader forgets what the follower once
    /// acknowledged, and sends the commit index.
    pub(super) fn rejoin(&mut self, m: &RaftPeerMessage) -> Result<(), RaftMemberError> {
        let from = m.from;
        if self.leader_term_and_first_index.is_none()
            || m.term != self.raw_node.raft.term
            || m.context.is_empty()
        {
            return Ok(());
        }
        let raft = &mut self.raw_node.raft;
        let last = raft.raft_log.last_index();
        let Some(progress) = raft.mut_prs().get_mut(from) else {
            return Ok(());
        };
        progress.recent_active = true;
        // The follower asks again from the beginning, so the message with the beginning of the log
        // was lost.
        let lost = m.sender_started_with_empty_disk && m.index == 0 && progress.matched == 0;
        let base = self.raw_node.store().log.base();
        if m.sender_started_with_empty_disk && m.index == 0 && base.index == 0 {
            let hard = &self.raw_node.store().hard_state;
            if let Some(membership) = hard.conf_at(0).cloned() {
                let mut place = RaftPeerMessage::new(RaftPeerMessageType::Snapshot, self.id, from);
                place.term = self.raw_node.raft.term;
                place.snapshot = Some(Box::new(RaftSnapshotMetadata {
                    compaction_point: base,
                    membership,
                }));
                self.send(place);
            }
        }
        if lost || self.rejoined_incarnation_by_peer.get(&from) != Some(&m.from_incarnation) {
            self.rejoined_incarnation_by_peer
                .insert(from, m.from_incarnation);
            if let Some(progress) = self.raw_node.raft.mut_prs().get_mut(from) {
                progress.matched = 0;
                progress.become_probe();
                progress.next_idx = m.index.min(last) + 1;
            }
            self.raw_node.raft.send_append(from);
        }
        if m.sender_started_with_empty_disk {
            return self.respond_to_empty_member(m);
        }
        let mut read = Message::default();
        read.set_msg_type(MessageType::MsgReadIndex);
        read.from = from;
        read.set_entries(
            vec![Entry {
                data: m.context.clone().into(),
                ..Entry::default()
            }]
            .into(),
        );
        self.step_raft(read)
    }

    /// Answers a member that has forgotten its votes. The member may not vote until a new entry,
    /// whose index it gets here, is committed without its help. An earlier vote of the member could
    /// still count for a candidate of a later term. But after this commit, that candidate cannot
    /// win: a majority has the entry, and the candidate lacks it.
    fn respond_to_empty_member(&mut self, m: &RaftPeerMessage) -> Result<(), RaftMemberError> {
        if !self.has_enabled_proposals || self.leader_transfer.is_some() {
            return Ok(());
        }
        let index = match self.catch_up_target_by_empty_peer.get(&m.from) {
            Some(&(session, index)) if session == m.from_incarnation => index,
            _ => {
                self.proposal_sequencer.close(RaftProposalRejection::Paused);
                self.propose_frames()?;
                let index = self.raw_node.raft.raft_log.last_index() + 1;
                let mut proposal = Message::default();
                proposal.set_msg_type(MessageType::MsgPropose);
                proposal.from = self.id;
                proposal.set_entries(vec![Entry::default()].into());
                let proposed = self.raw_node.raft.step(proposal);
                self.advance(None)?;
                if self.leader_term_and_first_index.is_some() && self.has_enabled_proposals {
                    self.open_gate();
                }
                if proposed.is_err() {
                    return Ok(());
                }
                self.catch_up_target_by_empty_peer
                    .insert(m.from, (m.from_incarnation, index));
                index
            }
        };
        let mut response =
            RaftPeerMessage::new(RaftPeerMessageType::RejoinResponse, self.id, m.from);
        response.term = self.raw_node.raft.term;
        response.index = index;
        response.context = m.context.clone();
        self.send(response);
        Ok(())
    }

    /// Gives a member with an empty volume the first configuration of the group.
    pub(super) fn place(&mut self, m: &RaftPeerMessage) -> Result<(), RaftMemberError> {
        let Some(snapshot) = m.snapshot.as_ref() else {
            return Ok(());
        };
        let raft = &self.raw_node.raft;
        let empty = self.log().last_index() == 0 && raft.raft_log.committed == 0;
        if self.knows_log_start || !empty || m.term != raft.term || m.from != raft.leader_id {
            return Ok(());
        }
        let now = self.conf().clone();
        let learners = snapshot
            .membership
            .learners
            .iter()
            .map(|&id| (id, ConfChangeType::AddLearnerNode));
        let voters = snapshot
            .membership
            .voters
            .iter()
            .map(|&id| (id, ConfChangeType::AddNode));
        let gone = now
            .voters
            .iter()
            .chain(&now.learners)
            .filter(|&&id| !snapshot.membership.contains(id))
            .map(|&id| (id, ConfChangeType::RemoveNode));
        for (id, kind) in voters.chain(learners).chain(gone) {
            let mut change = ConfChange::default();
            change.set_node_id(id);
            change.set_change_type(kind);
            self.raw_node.apply_conf_change(&change)?;
        }
        self.raw_node
            .mut_store()
            .hard_state
            .memberships_by_start_index = vec![(0, snapshot.membership.clone())];
        self.knows_log_start = true;
        self.pending_actions.new_membership = Some(snapshot.membership.clone());
        self.save()
    }

    pub(super) fn begin_anew(
        &mut self,
        snapshot: &RaftSnapshotMetadata,
    ) -> Result<(), RaftMemberError> {
        self.acks_awaiting_persist.clear();
        for record in &mut self.unpersisted_ready_and_last_index {
            record.1 = 0;
        }
        let store = self.raw_node.mut_store();
        // All entries go, so none of them has to be readable.
        let base = store.log.base();
        let cut = (store.log.last_index() > base.index).then_some(base.phy_offset);
        // The configuration is durable before the log begins there. Otherwise a crash in between
        // would leave the log with a configuration from long before.
        store
            .hard_state
            .memberships_by_start_index
            .push((snapshot.compaction_point.index, snapshot.membership.clone()));
        self.save()?;
        let store = self.raw_node.mut_store();
        store.log.reset(snapshot.compaction_point)?;
        store.unapplied_conf_change_indices.clear();
        store.hard_state.memberships_by_start_index =
            vec![(snapshot.compaction_point.index, snapshot.membership.clone())];
        store.hard_state.commit = snapshot.compaction_point.index;
        if let Some(cut) = cut {
            self.report_truncation(cut);
        }
        self.knows_log_start = true;
        self.pending_actions.was_log_reset = true;
        self.pending_actions.new_membership = Some(snapshot.membership.clone());
        self.save()
    }

    /// Lets this member vote and acknowledge again when it has caught up with what it may have
    /// lost.
    pub(super) fn check_recovery(&mut self) -> Result<(), RaftMemberError> {
        if self.sound() || !self.knows_log_start {
            return Ok(());
        }
        let raft = &self.raw_node.raft;
        let log = self.log();
        let blank = self.standing() == RaftMemberDataLossState::Empty;
        let read = self
            .recovery_read_index_and_term
            .is_some_and(|(index, term)| {
                index <= raft.raft_log.committed
                    && index <= log.persisted()
                    && (!blank || log.term(index.max(log.base().index)) == Some(term))
            });
        // All voters voted for the leader, also this member in this session. No member has more
        // entries than the leader had, and an entry of its term is accepted only behind all of
        // them.
        let elected_by_all = raft.leader_id != 0
            && self.unanimous_election_term == Some(raft.term)
            && self.granted_vote_term_and_candidate == Some((raft.term, raft.leader_id))
            && log.term(log.last_index()) == Some(raft.term);
        if read || elected_by_all {
            self.recover()?;
        }
        Ok(())
    }
}

//! Recovers a member that has lost its votes or the tail of its log. When the recovery is complete,
//! the member may vote and acknowledge entries again.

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
            // The member may have voted in this term before its volume was emptied. Record a vote
            // for the leader, so that the member cannot vote for another candidate in this term.
            raft.vote = raft.leader_id;
        }
        self.raw_node.mut_store().hard_state.data_loss_state = RaftMemberDataLossState::Recovered;
        self.knows_log_start = true;
        self.save()
    }

    /// Raises this member's incarnation above `earlier_incarnation`. A peer remembers that number
    /// from a session that this member had before its volume was emptied. If the clock was set
    /// back, the earlier incarnation can be higher than the current one. The peer would then drop
    /// the messages of the current session.
    pub(super) fn bump_incarnation(
        &mut self,
        earlier_incarnation: u64,
    ) -> Result<(), RaftMemberError> {
        self.raw_node.mut_store().hard_state.incarnation = earlier_incarnation.saturating_add(1);
        self.save()
    }

    /// Returns the context of a rejoin request: this member's id and incarnation. The context
    /// identifies the member and the session for which a rejoin response is meant.
    pub(super) fn rejoin_context(&self) -> Vec<u8> {
        let mut context = self.id.to_be_bytes().to_vec();
        context.extend_from_slice(&self.incarnation().to_be_bytes());
        context
    }

    /// Tells the leader that this member may have lost entries or votes, and asks which log index
    /// the member must reach to recover. Does nothing if the member has already recovered, already
    /// has a response from the current leader, or has asked very recently.
    pub(super) fn request_rejoin(&mut self) {
        let has_response = self.knows_log_start
            && self
                .recovery_target
                .is_some_and(|(_, term)| term == self.raw_node.raft.term);
        // The leader needs a round of heartbeats before it can respond, so ask at most once per
        // round.
        let has_asked_recently =
            self.ticks_since_start < self.last_rejoin_request_tick + HEARTBEAT_TICKS as u64;
        if self.is_recovered() || has_response || has_asked_recently {
            return;
        }

        self.last_rejoin_request_tick = self.ticks_since_start;
        let mut request = RaftPeerMessage::new(
            RaftPeerMessageType::Rejoin,
            self.id,
            self.raw_node.raft.leader_id,
        );
        request.term = self.raw_node.raft.term;

        // The leader resumes sending entries after `index`. An index of 0 asks for the whole log.
        request.index = if self.knows_log_start {
            self.log().last_index()
        } else {
            0
        };
        request.context = self.rejoin_context();
        self.send(request);
    }

    /// Handles the rejoin request of a follower that may have lost entries or votes. The leader
    /// forgets what the follower has acknowledged. It responds with the log index that the follower
    /// must reach before it may vote again.
    pub(super) fn handle_rejoin(
        &mut self,
        request: &RaftPeerMessage,
    ) -> Result<(), RaftMemberError> {
        let follower_id = request.from;
        let is_leader_of_request_term =
            self.leadership.is_some() && request.term == self.raw_node.raft.term;
        // The request's context identifies the follower's session (its current run). Without a
        // context, the follower could not recognize the response.
        if !is_leader_of_request_term || request.context.is_empty() {
            return Ok(());
        }

        let raft = &mut self.raw_node.raft;
        let last_index = raft.raft_log.last_index();
        let Some(progress) = raft.mut_prs().get_mut(follower_id) else {
            return Ok(());
        };
        progress.recent_active = true;

        // A follower with an empty log accepts no entries until it knows where the log starts. The
        // group's first membership tells it that. If such a follower has acknowledged nothing so
        // far, an earlier message with the first membership may have been lost.
        let has_empty_log = request.sender_started_with_empty_disk && request.index == 0;
        let may_have_missed_log_start = has_empty_log && progress.matched == 0;
        if has_empty_log {
            self.send_first_membership(follower_id);
        }

        // Forget what the follower has acknowledged, and probe from the last index that it reports.
        // This happens once per session, and again whenever the follower may have missed the start
        // of the log.
        let is_new_session =
            self.rejoined_incarnation_by_peer.get(&follower_id) != Some(&request.from_incarnation);
        if may_have_missed_log_start || is_new_session {
            self.rejoined_incarnation_by_peer
                .insert(follower_id, request.from_incarnation);
            if let Some(progress) = self.raw_node.raft.mut_prs().get_mut(follower_id) {
                progress.matched = 0;
                progress.become_probe();
                progress.next_idx = request.index.min(last_index) + 1;
            }
            self.raw_node.raft.send_append(follower_id);
        }

        // A follower that started with an empty disk has also forgotten its votes. Reaching the
        // commit index is not enough for it: it must reach a newly proposed entry.
        if request.sender_started_with_empty_disk {
            return self.respond_to_empty_member(request);
        }

        // Any other follower must reach the commit index. Submit a read-index request in the
        // follower's name. The Raft library answers with the commit index once a round of
        // heartbeats has confirmed the leadership.
        let mut read_index_request = Message::default();
        read_index_request.set_msg_type(MessageType::MsgReadIndex);
        read_index_request.from = follower_id;
        read_index_request.set_entries(
            vec![Entry {
                data: request.context.clone().into(),
                ..Entry::default()
            }]
            .into(),
        );
        self.step_raft(read_index_request)
    }

    /// Sends the group's initial membership to a follower whose log is empty. Does nothing if the
    /// leader's log has been compacted, because the Raft library then sends a snapshot.
    fn send_first_membership(&mut self, follower: u64) {
        let base = self.log().base();
        if base.index == 0
            && let Some(membership) = self.hard_state().conf_at(0).cloned()
        {
            let mut message =
                RaftPeerMessage::new(RaftPeerMessageType::Snapshot, self.id, follower);
            message.term = self.raw_node.raft.term;
            message.snapshot = Some(Box::new(RaftSnapshotMetadata {
                compaction_point: base,
                membership,
            }));
            self.send(message);
        }
    }

    /// Responds to a member that has forgotten its votes. The leader proposes an empty entry and
    /// responds with its index. The member may not vote until the other members have committed that
    /// entry.
    ///
    /// The entry protects against a forgotten vote that still counts for a candidate of a later
    /// term. Once the entry is committed, that candidate cannot win: a majority has the entry, and
    /// the candidate lacks it.
    fn respond_to_empty_member(
        &mut self,
        request: &RaftPeerMessage,
    ) -> Result<(), RaftMemberError> {
        // No entry can be proposed now. The member will repeat its request.
        if !self.has_enabled_proposals || self.leader_transfer.is_some() {
            return Ok(());
        }

        // Propose only one entry per incarnation (run) of the member. Repeated requests get the
        // same index.
        let index = match self.catch_up_target_by_empty_peer.get(&request.from) {
            Some(&(incarnation, index)) if incarnation == request.from_incarnation => index,
            _ => {
                let Some(index) = self.propose_empty_entry()? else {
                    return Ok(());
                };
                self.catch_up_target_by_empty_peer
                    .insert(request.from, (request.from_incarnation, index));
                index
            }
        };

        let mut response =
            RaftPeerMessage::new(RaftPeerMessageType::RejoinResponse, self.id, request.from);
        response.term = self.raw_node.raft.term;
        response.index = index;
        response.context = request.context.clone();
        self.send(response);
        Ok(())
    }

    /// Proposes all frames that already have an index, and then an empty entry. Returns the index
    /// of the empty entry, or `None` if the Raft library drops the proposal.
    fn propose_empty_entry(&mut self) -> Result<Option<u64>, RaftMemberError> {
        self.gate.close(RaftProposalRejection::Paused);
        self.propose_frames()?;

        let index = self.raw_node.raft.raft_log.last_index() + 1;
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.id;
        proposal.set_entries(vec![Entry::default()].into());
        let proposal_result = self.raw_node.raft.step(proposal);
        self.advance(None)?;

        if self.leadership.is_some() && self.has_enabled_proposals {
            self.open_gate();
        }
        Ok(proposal_result.is_ok().then_some(index))
    }

    /// Adopts the group's first membership. The leader sends it to a member with an empty volume,
    /// as a snapshot at index 0. Afterwards the member knows where its log starts, and accepts
    /// entries.
    ///
    /// The message is ignored if this member does not need the start of its log, or if the sender
    /// is not the current leader.
    pub(super) fn adopt_first_membership(
        &mut self,
        message: &RaftPeerMessage,
    ) -> Result<(), RaftMemberError> {
        let Some(snapshot) = message.snapshot.as_ref() else {
            return Ok(());
        };
        let raft = &self.raw_node.raft;
        let is_log_empty = self.log().last_index() == 0 && raft.raft_log.committed == 0;
        let needs_log_start = !self.knows_log_start && is_log_empty;
        let is_from_leader = message.term == raft.term && message.from == raft.leader_id;
        if !needs_log_start || !is_from_leader {
            return Ok(());
        }

        // Apply the received membership to the Raft library, one member at a time. Removals come
        // last, because the library rejects a membership without voters.
        let old_membership = self.conf().clone();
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
        let removed_members = old_membership
            .voters
            .iter()
            .chain(&old_membership.learners)
            .filter(|&&id| !snapshot.membership.contains(id))
            .map(|&id| (id, ConfChangeType::RemoveNode));
        for (id, kind) in voters.chain(learners).chain(removed_members) {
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

    /// Discards the whole log, and starts an empty log at the snapshot's compaction point.
    pub(super) fn install_snapshot(
        &mut self,
        snapshot: &RaftSnapshotMetadata,
    ) -> Result<(), RaftMemberError> {
        // The discarded entries will never be persisted, so drop their pending acknowledgements. A
        // `last_index` of 0 means that a `Ready` waits for no entry.
        self.acks_awaiting_persist.clear();
        for ready in &mut self.unpersisted_readies {
            ready.last_index = 0;
        }

        // If the log has entries, the caller must learn that all of them are truncated. Use the
        // position of the log's base (the point before its first entry), which is known without
        // reading an entry.
        let store = self.raw_node.mut_store();
        let base = store.log.base();
        let truncation_offset = (store.log.last_index() > base.index).then_some(base.phy_offset);

        // Make the snapshot's membership durable before resetting the log. Otherwise a crash right
        // after the reset would leave the new log with a stale membership.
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

        if let Some(truncation_offset) = truncation_offset {
            self.report_truncation(truncation_offset);
        }
        self.knows_log_start = true;
        self.pending_actions.was_log_reset = true;
        self.pending_actions.new_membership = Some(snapshot.membership.clone());
        self.save()
    }

    /// Lets a recovering member vote and acknowledge again in either of two cases: the member has
    /// caught up with its recovery target, or it follows a leader that was elected unanimously.
    pub(super) fn check_recovery(&mut self) -> Result<(), RaftMemberError> {
        if self.is_recovered() || !self.knows_log_start {
            return Ok(());
        }

        let raft = &self.raw_node.raft;
        let log = self.log();
        let has_lost_votes = self.data_loss_state() == RaftMemberDataLossState::Empty;

        // The recovery target is the index and term from the leader's rejoin response.
        let has_caught_up = self
            .recovery_target
            .is_some_and(|(target_index, target_term)| {
                let has_reached_target =
                    target_index <= raft.raft_log.committed && target_index <= log.persisted();

                // For a member that has lost its votes, the leader proposed a new entry as the target.
                // The entry at that index must still be from that leader's term. If the entry is
                // compacted, the log's base is checked in its place.
                let has_target_term =
                    || log.term(target_index.max(log.base().index)) == Some(target_term);
                has_reached_target && (!has_lost_votes || has_target_term())
            });

        // In a unanimous election, no member had more entries than the winner. This member must
        // have cast its vote since it started. If its last entry is from the leader's term, it also
        // has all of the leader's earlier entries.
        let follows_unanimous_leader = raft.leader_id != 0
            && self.unanimous_election_term == Some(raft.term)
            && self.granted_vote == Some((raft.term, raft.leader_id))
            && log.term(log.last_index()) == Some(raft.term);

        if has_caught_up || follows_unanimous_leader {
            self.recover()?;
        }
        Ok(())
    }
}

//! Recovers a member that has lost its votes or the tail of its log. When the recovery is complete,
//! the member may vote and acknowledge entries again.

use raft::eraftpb::{ConfChange, ConfChangeType, Entry, Message, MessageType};

use super::{HEARTBEAT_TICKS, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, Membership, RaftEntryLog, RaftMemberDataLossState};
use crate::gate::RaftProposalRejection;
use crate::message::{RaftPeerMessage, RaftPeerMessageType, RaftSnapshotMetadata};

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Marks this member as recovered from data loss, so that it may vote and acknowledge entries
    /// again.
    pub(super) fn recover(&mut self) -> Result<(), RaftMemberError> {
        let raft = &mut self.raw_node.raft;
        if raft.vote == 0 && raft.leader_id != 0 {
            // The member may have voted in this term before its volume was emptied. Record a vote
            // for the leader, so that the member cannot vote for another candidate in this term.
            raft.vote = raft.leader_id;
        }
        self.raw_node.mut_store().hard_state.data_loss_state = RaftMemberDataLossState::Recovered;
        self.knows_log_start = true;
        self.save_hard_state()
    }

    /// Raises this member's incarnation above `earlier_incarnation`, which is the incarnation that
    /// a peer remembers from before this member's volume was emptied. If the clock was set back,
    /// the earlier incarnation can be higher than the current one. Without this call, the peer
    /// would then drop this member's messages.
    pub(super) fn bump_incarnation(
        &mut self,
        earlier_incarnation: u64,
    ) -> Result<(), RaftMemberError> {
        self.raw_node.mut_store().hard_state.incarnation = earlier_incarnation.saturating_add(1);
        self.save_hard_state()
    }

    /// Returns the context of a rejoin request: this member's id and incarnation. The context
    /// identifies the member and the session for which a rejoin response is meant.
    pub(super) fn rejoin_context(&self) -> Vec<u8> {
        let mut context = self.id.to_be_bytes().to_vec();
        context.extend_from_slice(&self.incarnation().to_be_bytes());
        context
    }

    /// Sends the leader a *rejoin request* if this member is *recovering*, which means that it may
    /// have lost log entries or votes, for example in a power cut. The leader responds with the log
    /// index that the member must reach in order to recover.
    ///
    /// Does nothing if the member has already recovered, already has a response from the current
    /// leader, or has asked very recently.
    pub(super) fn request_rejoin_if_recovering(&mut self) {
        // Keep asking until the current leader has responded, which sets `recovery_target`. A
        // member with an empty volume also keeps asking until the leader has told it where the log
        // starts.
        let has_response = self.knows_log_start
            && self
                .recovery_target
                .is_some_and(|(_index, response_term)| response_term == self.raw_node.raft.term);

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

    /// Handles a *rejoin request* on the leader. A follower sends this request if it may have lost
    /// entries or votes. The leader forgets what the follower has acknowledged. Then the leader
    /// responds with the log index that the follower must reach before it may vote again.
    ///
    /// `request.index` is the index of the follower's last log entry, or 0 if the follower asks for
    /// the whole log.
    pub(super) fn handle_rejoin(
        &mut self,
        request: &RaftPeerMessage,
    ) -> Result<(), RaftMemberError> {
        let follower_id = request.from;

        // Only the leader of the request's term responds. A request without a `context` is ignored,
        // because the follower recognizes the response only by the echoed context.
        let is_leader_of_request_term =
            self.leadership.is_some() && request.term == self.raw_node.raft.term;
        if !is_leader_of_request_term || request.context.is_empty() {
            return Ok(());
        }

        let raft = &mut self.raw_node.raft;
        let last_index = raft.raft_log.last_index();
        let Some(progress) = raft.mut_prs().get_mut(follower_id) else {
            return Ok(());
        };
        progress.recent_active = true;

        // A follower with an empty log accepts no entries until it knows where the log starts,
        // which `send_first_membership` tells it. That message may have been sent for an earlier
        // request too. But if the follower has acknowledged nothing yet (`matched` is 0), the
        // earlier message may have been lost.
        let has_empty_log = request.sender_started_with_empty_disk && request.index == 0;
        let may_have_missed_log_start = has_empty_log && progress.matched == 0;
        if has_empty_log {
            self.send_first_membership(follower_id);
        }

        // Restart the replication to the follower, so that this leader forgets which entries the
        // follower has acknowledged. A follower repeats its request, so restart only once per run
        // of its process (its *incarnation*). The exception is a follower that may have missed the
        // message that tells it where the log starts.
        let is_new_incarnation =
            self.rejoined_incarnation_by_peer.get(&follower_id) != Some(&request.from_incarnation);
        if may_have_missed_log_start || is_new_incarnation {
            self.rejoined_incarnation_by_peer
                .insert(follower_id, request.from_incarnation);
            self.restart_replication(follower_id, request.index.min(last_index));
        }

        if request.sender_started_with_empty_disk {
            // This follower has also forgotten its votes. It may vote again only after a new entry
            // is committed, so reaching the current commit index is not enough.
            self.respond_with_new_entry_index(request)
        } else {
            self.respond_with_commit_index(request)
        }
    }

    /// Forgets what a follower has acknowledged, and probes its log from the entry after
    /// `last_index`.
    fn restart_replication(&mut self, follower_id: u64, last_index: u64) {
        if let Some(progress) = self.raw_node.raft.mut_prs().get_mut(follower_id) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = last_index + 1;
        }
        self.raw_node.raft.send_append(follower_id);
    }

    /// Starts the response to a follower's rejoin request, by submitting a read-index request on
    /// behalf of that follower. The Raft library first confirms the leadership with a round of
    /// heartbeats, and then sends the commit index to the follower.
    fn respond_with_commit_index(
        &mut self,
        request: &RaftPeerMessage,
    ) -> Result<(), RaftMemberError> {
        let mut read_index_request = Message::default();
        read_index_request.set_msg_type(MessageType::MsgReadIndex);
        read_index_request.from = request.from;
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

    /// Responds to the rejoin request of a member that has lost its disk, and so has forgotten its
    /// votes. The leader proposes an empty entry and responds with its index. The member may not
    /// vote until the other members have committed that entry.
    ///
    /// The entry prevents the election of two leaders in one term. Before the member lost its disk,
    /// it may have voted for a candidate of a later term, and it could now vote for a second
    /// candidate of that term. Once the new entry is committed, the first candidate cannot win any
    /// more, because a majority has the entry and that candidate lacks it.
    fn respond_with_new_entry_index(
        &mut self,
        request: &RaftPeerMessage,
    ) -> Result<(), RaftMemberError> {
        // No entry can be proposed now. The member will repeat its request.
        if !self.has_enabled_proposals || self.leader_transfer.is_some() {
            return Ok(());
        }

        // Propose only one entry for each *incarnation* of the member, which means each run of its
        // process. A repeated request gets the index of the entry that was already proposed.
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

    /// Proposes an empty entry. Frames that have already been assigned a Raft index are proposed
    /// first. Returns the index of the empty entry, or `None` if the Raft library drops the
    /// proposal.
    fn propose_empty_entry(&mut self) -> Result<Option<u64>, RaftMemberError> {
        self.gate.close(RaftProposalRejection::Paused);
        self.propose_frames()?;

        let index = self.raw_node.raft.raft_log.last_index() + 1;
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.id;
        proposal.set_entries(vec![Entry::default()].into());
        let proposal_result = self.raw_node.raft.step(proposal);
        self.process_ready(None)?;

        if self.leadership.is_some() && self.has_enabled_proposals {
            self.open_gate();
        }
        Ok(proposal_result.is_ok().then_some(index))
    }

    /// Adopts the group's first membership. The leader sends it to a member with an empty volume,
    /// as a snapshot at index 0. Afterwards the member knows where its log starts, and accepts
    /// entries.
    ///
    /// The message is ignored if this member already has entries or knows where its log starts, or
    /// if the sender is not the current leader.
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

        self.replace_raft_membership(&snapshot.membership)?;

        self.raw_node
            .mut_store()
            .hard_state
            .memberships_by_start_index = vec![(0, snapshot.membership.clone())];
        self.knows_log_start = true;
        self.pending_actions.new_membership = Some(snapshot.membership.clone());
        self.save_hard_state()
    }

    /// Applies `membership` to the Raft library, one member at a time.
    fn replace_raft_membership(&mut self, membership: &Membership) -> Result<(), RaftMemberError> {
        let old_membership = self.conf().clone();
        let voters = membership
            .voters
            .iter()
            .map(|&id| (id, ConfChangeType::AddNode));
        let learners = membership
            .learners
            .iter()
            .map(|&id| (id, ConfChangeType::AddLearnerNode));
        let removed_members = old_membership
            .voters
            .iter()
            .chain(&old_membership.learners)
            .filter(|&&id| !membership.contains(id))
            .map(|&id| (id, ConfChangeType::RemoveNode));

        // Removals come last, because the library rejects a membership without voters.
        for (id, kind) in voters.chain(learners).chain(removed_members) {
            let mut change = ConfChange::default();
            change.set_node_id(id);
            change.set_change_type(kind);
            self.raw_node.apply_conf_change(&change)?;
        }
        Ok(())
    }

    /// Handles a snapshot from the leader, which no longer has the entries that this member needs.
    /// The snapshot's *compaction point* is the point up to which the leader has deleted its log.
    /// This member discards its whole log, and starts an empty log at that point.
    pub(super) fn install_snapshot(
        &mut self,
        snapshot: &RaftSnapshotMetadata,
    ) -> Result<(), RaftMemberError> {
        // The discarded entries will never be persisted, so nothing may wait for them. Drop their
        // pending acknowledgements. Each unpersisted `Ready` (a batch of work from the Raft
        // library) waits for the entry at its `last_index`. Set that index to 0, which ends the
        // wait.
        self.acks_awaiting_persist.clear();
        for ready in &mut self.unpersisted_readies {
            ready.last_index = 0;
        }

        // Discarding entries is reported as a truncation at the old start of the log. Remember that
        // offset now, because the reset below changes it.
        let store = self.raw_node.mut_store();
        let base = store.log.base();
        let truncation_offset = (store.log.last_index() > base.index).then_some(base.phy_offset);

        // Make the snapshot's membership durable before resetting the log. Otherwise a crash right
        // after the reset would leave the new log with a stale membership.
        store
            .hard_state
            .memberships_by_start_index
            .push((snapshot.compaction_point.index, snapshot.membership.clone()));
        self.save_hard_state()?;

        // Reset the log, and forget the memberships that applied to the discarded entries.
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
        self.save_hard_state()
    }

    /// Lets a recovering member vote and acknowledge again in either of two cases: the member has
    /// caught up with its recovery target, or it follows a leader that was elected unanimously.
    pub(super) fn recover_if_caught_up(&mut self) -> Result<(), RaftMemberError> {
        if self.is_recovered() || !self.knows_log_start {
            return Ok(());
        }

        if self.has_reached_recovery_target() || self.follows_unanimous_leader() {
            self.recover()?;
        }
        Ok(())
    }

    /// Whether this member has committed and persisted its log up to the target that the leader
    /// named in its rejoin response.
    fn has_reached_recovery_target(&self) -> bool {
        let Some((target_index, target_term)) = self.recovery_target else {
            return false;
        };
        let log = self.log();
        if self.raw_node.raft.raft_log.committed < target_index || log.persisted() < target_index {
            return false;
        }

        let has_lost_votes = self.data_loss_state() == RaftMemberDataLossState::Empty;
        if !has_lost_votes {
            return true;
        }

        // This member has lost its votes, so its recovery target is a new entry that the leader
        // proposed for it. Check that a later leader has not replaced that entry, by comparing the
        // term. If the entry has been compacted away, compare the term of the log's base instead.
        log.term(target_index.max(log.base().index)) == Some(target_term)
    }

    /// Whether this member can count as recovered because its leader was elected unanimously. No
    /// member had more entries than the winner of such an election.
    ///
    /// This member must also have voted for that leader since the member last started, and must
    /// have all of the leader's entries from earlier terms.
    fn follows_unanimous_leader(&self) -> bool {
        let raft = &self.raw_node.raft;
        let log = self.log();
        raft.leader_id != 0
            && self.unanimous_election_term == Some(raft.term)
            && self.granted_vote == Some((raft.term, raft.leader_id))
            && log.term(log.last_index()) == Some(raft.term)
    }
}

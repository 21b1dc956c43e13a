//! Checks incoming messages from other members, and converts messages to and from the message type
//! of the Raft library.

use std::io;

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{SnapshotStatus, Storage as _};

use super::{APPEND_BYTES, RaftMember};
use crate::entry::{
    HardStateStore, MAX_MEMBERS, RaftEntryDescriptor, RaftEntryLog, RaftMemberDataLossState,
};
use crate::message::{MAX_ENTRIES, RaftPeerMessage, RaftPeerMessageType, RaftSnapshotMetadata};
use crate::storage::{to_conf_state, to_entry};

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Returns whether the Raft library may process an incoming message. Two kinds of message are
    /// rejected:
    ///
    /// - Messages that no correct member sends, because the library would panic on them.
    /// - Valid messages that this member cannot act on now, such as an append for which the log has
    ///   no room.
    ///
    /// `frames` are the encoded entries that came with the message. As side effects, this function
    /// records the sender's state, and may set the commit index in a heartbeat to 0.
    pub(super) fn validate_and_sanitize(
        &mut self,
        message: &mut RaftPeerMessage,
        frames: &[u8],
    ) -> bool {
        // The message must come from a peer, be addressed to this member, and describe exactly the
        // frames that came with it.
        if message.to != self.id
            || message.from == self.id
            || message.frames_len() != frames.len() as u64
        {
            return false;
        }

        // An *incarnation* is the number of one run of a member. Reject messages from an earlier
        // run of the sender.
        if !self.accept_incarnation(message.from, message.from_incarnation) {
            return false;
        }
        self.record_sender_state(message);

        let raft = &self.raw_node.raft;
        let log = &raft.raft_log;
        let last_index = log.last_index();
        match message.kind {
            RaftPeerMessageType::Append => self.admit_append(message, frames),
            RaftPeerMessageType::Heartbeat => {
                // The commit index in a heartbeat assumes that this member still has every entry
                // that it has acknowledged. That assumption may be wrong if this member is
                // recovering from a data loss, or if its log ends before the commit index. In these
                // cases, the heartbeat must commit nothing.
                if !self.is_recovered() || message.commit > last_index {
                    message.commit = 0;
                }
                true
            }
            RaftPeerMessageType::AppendResponse => {
                // A follower cannot refer to entries that this member does not have.
                message.index <= last_index && message.reject_hint <= last_index
            }
            RaftPeerMessageType::Snapshot => message.snapshot.as_ref().is_some_and(|snapshot| {
                // `point` identifies the last entry that the snapshot covers. Its index and term
                // are either both 0 (the snapshot covers no entry) or both positive.
                let point = &snapshot.compaction_point;
                let is_valid_point =
                    point.term <= message.term && (point.index == 0) == (point.term == 0);
                !snapshot.membership.voters.is_empty() && is_valid_point
            }),
            RaftPeerMessageType::TimeoutNow => {
                // The leader asks this member to take over, by starting an election at once.
                let is_from_leader = message.from == raft.leader_id && message.term == raft.term;
                let is_log_persisted = log.persisted == last_index;
                let may_lead = || self.is_recovered() && self.ineligibility().is_none();
                is_from_leader && is_log_persisted && may_lead()
            }
            // A member that started with an empty disk has forgotten its votes. A vote request for
            // an earlier incarnation may belong to an election in which this member has already
            // voted. So reject the request unless it is addressed to the current incarnation.
            RaftPeerMessageType::Vote
                if self.data_loss_state() == RaftMemberDataLossState::Empty
                    && message.to_incarnation != self.incarnation() =>
            {
                false
            }
            RaftPeerMessageType::Vote | RaftPeerMessageType::PreVote => {
                // A candidate cannot have entries of a term after the one in which it campaigns.
                message.commit_term <= message.term && message.log_term <= message.term
            }
            _ => true,
        }
    }

    /// Remembers the `incarnation` of a `sender`. The incarnation is a number that identifies one
    /// run of the sender's process.
    ///
    /// Returns `false` if a later incarnation of the sender is already known. The message is then
    /// outdated, because the sender may have lost log entries since it sent the message.
    #[inline]
    fn accept_incarnation(&mut self, sender: u64, incarnation: u64) -> bool {
        let known_incarnation = self.incarnation_by_peer.get(&sender).copied().unwrap_or(0);
        if incarnation < known_incarnation {
            return false;
        }

        // A sender can claim any id, so limit the size of `incarnation_by_peer`. Once the map is
        // full, only the entries of known senders are updated.
        let is_known_sender = known_incarnation > 0;
        if self.incarnation_by_peer.len() < 4 * MAX_MEMBERS || is_known_sender {
            self.incarnation_by_peer.insert(sender, incarnation);
        }
        true
    }

    /// Whether the append request `message` is valid, and this member can store the request's
    /// `frames` now.
    #[inline]
    fn admit_append(&mut self, message: &RaftPeerMessage, frames: &[u8]) -> bool {
        // This member can store entries only once it knows where its log starts. Also, no entry can
        // have a later term than the leader that sends it.
        if !self.knows_log_start || message.log_term > message.term {
            return false;
        }

        // `message.index` and `message.log_term` identify the entry that precedes the new entries.
        // A leader has every entry that this member has committed. So if the preceding entry is at
        // or after the commit index, its term cannot be lower than the term of the last committed
        // entry.
        let log = &self.raw_node.raft.raft_log;
        let contradicts_committed_entry = message.index >= log.committed
            && message.log_term < log.term(log.committed).unwrap_or(0);
        if contradicts_committed_entry {
            return false;
        }

        // Each frame must match its descriptor, and the log must have room for all frames.
        let mut rest = frames;
        for entry in &message.entries {
            let (frame, later_frames) = rest.split_at(entry.frame_len as usize);
            if !self.log().verify(entry, frame) {
                return false;
            }
            rest = later_frames;
        }
        frames.is_empty() || self.log_mut().has_room(frames.len() as u64)
    }

    /// Records that the sender of `message` is active, and whether it is recovering or ineligible
    /// to lead.
    #[inline]
    fn record_sender_state(&mut self, message: &RaftPeerMessage) {
        let sender = message.from;
        let is_member = self.conf().contains(sender);
        if is_member {
            self.last_heard_tick_by_peer
                .insert(sender, self.ticks_since_start);
        }

        if message.is_sender_recovering && is_member {
            self.recovering_peers.insert(sender);
        } else {
            self.recovering_peers.remove(&sender);
        }
        if message.is_sender_ineligible_to_lead && is_member {
            self.peers_ineligible_to_lead.insert(sender);
        } else {
            self.peers_ineligible_to_lead.remove(&sender);
        }

        // Followers normally learn a new commit index from the next append or heartbeat. Skipping
        // the separate broadcast of the commit index halves the number of messages. But a
        // recovering member ignores the commit index in heartbeats. So while any peer is
        // recovering, each new commit index is broadcast at once.
        self.raw_node
            .skip_bcast_commit(self.recovering_peers.is_empty());
    }

    /// Whether the leader that sent `append` lacks an entry that this member has committed. This
    /// never happens in a correct group, but can follow a restore from the wrong backup. The Raft
    /// library would not notice the problem, and would tell the leader that the logs match up to
    /// the commit index.
    ///
    /// # Errors
    ///
    /// If the term of the entry before the new ones cannot be read.
    pub(super) fn leader_lacks_committed_entry(
        &self,
        append: &RaftPeerMessage,
    ) -> io::Result<bool> {
        let raft = &self.raw_node.raft;
        let store = self.raw_node.store();
        if append.term < raft.term {
            return Ok(false);
        }
        let has_other_term = store
            .term(append.index)
            .is_ok_and(|term| term != append.log_term);
        store.take_read_error()?;
        Ok(has_other_term && append.index <= raft.raft_log.committed)
    }

    /// Converts a message of the Raft library to a [`RaftPeerMessage`], and queues it for sending.
    /// The queued message does not contain the data of log entries, only descriptors that say where
    /// the data is stored.
    ///
    /// An acknowledgement of an append is held back until the appended entries are persisted. A
    /// message is dropped if it is outdated, or if this member must not send it.
    pub(super) fn send_raft_message(&mut self, mut raft_message: Message) {
        let Some(kind) = to_kind(raft_message.get_msg_type()) else {
            return;
        };

        let mut message = RaftPeerMessage::new(kind, self.id, raft_message.to);
        message.term = raft_message.term;
        message.log_term = raft_message.log_term;
        message.index = raft_message.index;
        message.commit = raft_message.commit;
        message.commit_term = raft_message.commit_term;
        message.reject = raft_message.reject;
        message.reject_hint = raft_message.reject_hint;
        message.context = raft_message.context.to_vec();

        // Some kinds need extra work. An arm that returns early has either sent the message in its
        // own way, or dropped it.
        match kind {
            RaftPeerMessageType::Append => {
                return self.send_entries(message, &raft_message.entries);
            }
            RaftPeerMessageType::Snapshot => {
                let snapshot_index = raft_message.get_snapshot().get_metadata().index;
                message.snapshot = self.describe_snapshot(snapshot_index).map(Box::new);

                // In this implementation, a snapshot is only one small message, so report it as
                // delivered at once. Losing the message is harmless: the follower then rejects the
                // next append, and the library sends another snapshot.
                self.raw_node
                    .report_snapshot(raft_message.to, SnapshotStatus::Finish);

                // There is no description if the snapshot is outdated, or if its membership is
                // unknown.
                if message.snapshot.is_none() {
                    return;
                }
            }
            RaftPeerMessageType::RejoinResponse => {
                // With a *rejoin* request, a member that has lost data asks the leader for the
                // commit index. A rejoin is implemented as the library's read-index request. The
                // response must echo the request's context. The library puts that context into the
                // first entry, so move it to `message.context`.
                if let Some(entry) = raft_message.take_entries().first() {
                    message.context = entry.data.to_vec();
                }
            }
            RaftPeerMessageType::Vote | RaftPeerMessageType::PreVote
                if !self.knows_log_start && self.log().last_index() > 0 =>
            {
                // Drop the vote request. This member started with an empty disk, and the leader has
                // not yet told it where the log starts. Once such a member has entries, it must not
                // ask for votes until it knows that start.
                return;
            }
            RaftPeerMessageType::VoteResponse if !raft_message.reject => {
                // Remember the term and the candidate of the vote that this member grants.
                self.granted_vote = Some((raft_message.term, raft_message.to))
            }
            RaftPeerMessageType::Heartbeat => {
                // The leader acts only on a heartbeat response that it is waiting for.
                self.peers_owing_heartbeat_response.insert(raft_message.to);
            }
            RaftPeerMessageType::HeartbeatResponse
                if self.data_loss_state() == RaftMemberDataLossState::Empty =>
            {
                // For a read-index request, the leader must confirm that it still leads. A member
                // gives that confirmation by echoing the context of a heartbeat. But a member that
                // started with an empty disk has forgotten its votes, so it must not confirm
                // anything.
                message.context.clear()
            }
            RaftPeerMessageType::AppendResponse if !raft_message.reject => {
                return self.send_ack_once_persisted(message);
            }
            _ => {}
        }

        self.send(message);
    }

    /// Describes the snapshot that the Raft library has created at `index`. A snapshot represents
    /// the log's *base*, which is the point up to which the log is compacted. Returns `None` if the
    /// base is no longer at `index`, or if the membership at the base is unknown.
    fn describe_snapshot(&self, index: u64) -> Option<RaftSnapshotMetadata> {
        let store = self.raw_node.store();
        let log_base = store.log.base();
        if log_base.index != index {
            return None;
        }
        Some(RaftSnapshotMetadata {
            compaction_point: log_base,
            membership: store.hard_state.conf_at(index)?.clone(),
        })
    }

    /// Sends the acknowledgement of an append. If the appended entries are not persisted yet, the
    /// acknowledgement is held back until they are.
    #[inline]
    fn send_ack_once_persisted(&mut self, mut ack: RaftPeerMessage) {
        if !self.is_recovered() {
            // This member is still recovering, so it might have lost entries. Until it has
            // recovered, it acknowledges only entries that are already committed.
            ack.index = ack.index.min(self.raw_node.raft.raft_log.committed);
        }

        if ack.index > self.log().persisted() {
            self.acks_awaiting_persist.push_back(ack);
        } else {
            self.send(ack);
        }
    }

    /// Sends the `entries` of an append that the Raft library has produced. The entries are split
    /// over several messages if their encoded frames exceed about [`APPEND_BYTES`]. Each message
    /// starts as a copy of `template`.
    fn send_entries(&mut self, template: RaftPeerMessage, entries: &[Entry]) {
        let mut message = template.clone();
        let mut message_bytes = 0;
        for entry in entries {
            let Some(descriptor) = self
                .log()
                .entry(entry.index)
                .filter(|stored| stored.term == entry.term)
            else {
                // The entry has been truncated or compacted since the library produced the append.
                // The library will retry.
                break;
            };

            // If the entry does not fit, send the current message and start a new one. As in any
            // append, `index` and `log_term` of the new message identify the entry that precedes
            // its entries.
            message_bytes += u64::from(descriptor.frame_len);
            let is_full = message_bytes > APPEND_BYTES || message.entries.len() == MAX_ENTRIES;
            if is_full && let Some(previous_entry) = message.entries.last() {
                let mut next_message = template.clone();
                next_message.index = descriptor.index - 1;
                next_message.log_term = previous_entry.term;
                self.send(message);
                message = next_message;
                message_bytes = u64::from(descriptor.frame_len);
            }
            message.entries.push(descriptor);
        }

        // Send the last message, unless it is empty because the loop stopped at the first entry. An
        // empty message is sent only if the library has asked for an append without entries.
        let is_empty_append_requested = entries.is_empty();
        if is_empty_append_requested || !message.entries.is_empty() {
            self.send(message);
        }
    }

    /// Fills in the fields of `message` that describe this member's state, and queues the message.
    /// The owner of this member later takes it from `pending_actions` and sends it.
    pub(super) fn send(&mut self, mut message: RaftPeerMessage) {
        let is_ineligible = self.ineligible_to_lead_since_tick.is_some();
        let hard_state = &self.raw_node.store().hard_state;

        // Assert that votes and acknowledgements are durable before they are sent. A vote counts as
        // saved if the hard state holds it for the message's term, or has moved on to a later term.
        let is_vote_saved = |candidate| {
            hard_state.term > message.term
                || (hard_state.term, hard_state.vote) == (message.term, candidate)
        };
        match message.kind {
            RaftPeerMessageType::Vote => debug_assert!(is_vote_saved(self.id)),
            RaftPeerMessageType::VoteResponse if !message.reject => {
                debug_assert!(is_vote_saved(message.to));
            }
            RaftPeerMessageType::AppendResponse if !message.reject => {
                debug_assert!(message.index <= self.log().persisted());
            }
            _ => {}
        }

        // An *incarnation* is the number of one run of a member. `to_incarnation` is 0 if this
        // member does not know the receiver's incarnation.
        message.from_incarnation = hard_state.incarnation;
        message.to_incarnation = self
            .incarnation_by_peer
            .get(&message.to)
            .copied()
            .unwrap_or(0);
        message.is_sender_recovering =
            hard_state.data_loss_state != RaftMemberDataLossState::Recovered;
        message.sender_started_with_empty_disk =
            hard_state.data_loss_state == RaftMemberDataLossState::Empty;
        message.is_sender_ineligible_to_lead = is_ineligible;
        message.elected_unanimously = self.leadership.is_some()
            && self.unanimous_election_term == Some(self.raw_node.raft.term);
        self.pending_actions.messages.push(message);
    }
}

fn to_kind(kind: MessageType) -> Option<RaftPeerMessageType> {
    Some(match kind {
        MessageType::MsgAppend => RaftPeerMessageType::Append,
        MessageType::MsgAppendResponse => RaftPeerMessageType::AppendResponse,
        MessageType::MsgRequestVote => RaftPeerMessageType::Vote,
        MessageType::MsgRequestVoteResponse => RaftPeerMessageType::VoteResponse,
        MessageType::MsgSnapshot => RaftPeerMessageType::Snapshot,
        MessageType::MsgHeartbeat => RaftPeerMessageType::Heartbeat,
        MessageType::MsgHeartbeatResponse => RaftPeerMessageType::HeartbeatResponse,
        MessageType::MsgTimeoutNow => RaftPeerMessageType::TimeoutNow,
        MessageType::MsgReadIndexResp => RaftPeerMessageType::RejoinResponse,
        MessageType::MsgRequestPreVote => RaftPeerMessageType::PreVote,
        MessageType::MsgRequestPreVoteResponse => RaftPeerMessageType::PreVoteResponse,
        _ => return None,
    })
}

/// Converts a received message, with its entries and snapshot, to the Raft library's message type.
pub(super) fn to_raft(
    message: RaftPeerMessage,
    entries: &[RaftEntryDescriptor],
    snapshot: Option<&RaftSnapshotMetadata>,
) -> Message {
    let mut raft_message = Message::default();
    raft_message.set_msg_type(match message.kind {
        RaftPeerMessageType::Append => MessageType::MsgAppend,
        RaftPeerMessageType::AppendResponse => MessageType::MsgAppendResponse,
        RaftPeerMessageType::Vote => MessageType::MsgRequestVote,
        RaftPeerMessageType::VoteResponse => MessageType::MsgRequestVoteResponse,
        RaftPeerMessageType::Snapshot => MessageType::MsgSnapshot,
        RaftPeerMessageType::Heartbeat => MessageType::MsgHeartbeat,
        RaftPeerMessageType::HeartbeatResponse => MessageType::MsgHeartbeatResponse,
        RaftPeerMessageType::TimeoutNow => MessageType::MsgTimeoutNow,
        // A rejoin is a recovering member's request for the commit index, which is what the
        // library's read-index request returns.
        RaftPeerMessageType::Rejoin => MessageType::MsgReadIndex,
        RaftPeerMessageType::RejoinResponse => MessageType::MsgReadIndexResp,
        RaftPeerMessageType::PreVote => MessageType::MsgRequestPreVote,
        RaftPeerMessageType::PreVoteResponse => MessageType::MsgRequestPreVoteResponse,
    });

    raft_message.from = message.from;
    raft_message.to = message.to;
    raft_message.term = message.term;
    raft_message.log_term = message.log_term;
    raft_message.index = message.index;
    raft_message.commit = message.commit;
    raft_message.commit_term = message.commit_term;
    raft_message.reject = message.reject;
    raft_message.reject_hint = message.reject_hint;
    raft_message.context = message.context.into();

    if !entries.is_empty() {
        raft_message.set_entries(entries.iter().map(to_entry).collect::<Vec<_>>().into());
    }
    if let Some(snapshot) = snapshot {
        let metadata = raft_message.mut_snapshot().mut_metadata();
        metadata.index = snapshot.compaction_point.index;
        metadata.term = snapshot.compaction_point.term;
        let mut conf_state = to_conf_state(&snapshot.membership);
        if !snapshot.membership.contains(message.to) {
            // The receiver joined the group after the snapshot's point in the log, so the
            // snapshot's membership lacks it. The library would ignore such a snapshot. So list the
            // receiver as a learner, until it receives the log entry that adds it to the group.
            conf_state.mut_learners().push(message.to);
        }
        metadata.set_conf_state(conf_state);
    }
    raft_message
}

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
    /// Validates an incoming message, records its sender's state, and returns whether the Raft
    /// library may process the message. `frames` are the encoded entries that came with the
    /// message. The checks are needed because the library panics on messages that no correct member
    /// sends.
    ///
    /// Also returns `false` for a valid message that this member cannot act on now, such as an
    /// append for which the log has no room. As a side effect, this may set the commit index in a
    /// heartbeat to 0.
    pub(super) fn admit(&mut self, message: &mut RaftPeerMessage, frames: &[u8]) -> bool {
        if message.to != self.id
            || message.from == self.id
            || message.frames_len() != frames.len() as u64
        {
            return false;
        }

        // An incarnation numbers the runs of a member. Drop messages from an earlier incarnation of
        // the sender, because the sender may have lost log entries since then.
        let known_incarnation = self
            .incarnation_by_peer
            .get(&message.from)
            .copied()
            .unwrap_or(0);
        if message.from_incarnation < known_incarnation {
            return false;
        }

        // Remember the sender's incarnation. The size of the table is limited, because a sender can
        // claim any id.
        let is_known_sender = known_incarnation > 0;
        if self.incarnation_by_peer.len() < 4 * MAX_MEMBERS || is_known_sender {
            self.incarnation_by_peer
                .insert(message.from, message.from_incarnation);
        }
        self.record_sender_state(message);

        let raft = &self.raw_node.raft;
        let log = &raft.raft_log;
        let last_index = log.last_index();
        let commit_index = log.committed;
        match message.kind {
            RaftPeerMessageType::Append => {
                // This member can store entries only once it knows where its log starts. Also, no
                // entry can have a later term than the leader that sends it.
                if !self.knows_log_start || message.log_term > message.term {
                    return false;
                }
                // `message.index` and `message.log_term` identify the entry that precedes the new
                // entries. A leader has every entry that this member has committed. So if the
                // preceding entry is at or after the commit index, its term cannot be lower than
                // the term of the last committed entry.
                if message.index >= commit_index
                    && message.log_term < log.term(commit_index).unwrap_or(0)
                {
                    return false;
                }

                let mut rest = frames;
                let are_frames_valid = message.entries.iter().all(|entry| {
                    let (frame, later_frames) = rest.split_at(entry.frame_len as usize);
                    rest = later_frames;
                    self.log().verify(entry, frame)
                });
                are_frames_valid
                    && (frames.is_empty() || self.log_mut().has_room(frames.len() as u64))
            }
            RaftPeerMessageType::Heartbeat => {
                // The leader's commit index assumes that this member still has every entry that it
                // acknowledged. If this member may have lost entries, set the commit index to 0, so
                // that the heartbeat commits nothing.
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
                // Index and term are either both 0 (the point before the very first entry) or both
                // positive.
                let point = &snapshot.compaction_point;
                let is_valid_point =
                    point.term <= message.term && (point.index == 0) == (point.term == 0);
                !snapshot.membership.voters.is_empty() && is_valid_point
            }),
            RaftPeerMessageType::TimeoutNow => {
                let is_from_leader = message.from == raft.leader_id && message.term == raft.term;
                let is_log_persisted = log.persisted == last_index;
                is_from_leader
                    && is_log_persisted
                    && self.is_recovered()
                    && self.ineligibility().is_none()
            }
            // A member that started with an empty disk has forgotten its votes. It considers only
            // vote requests that are addressed to its current incarnation. An older request may
            // belong to an election in which the member has already voted.
            RaftPeerMessageType::Vote
                if self.data_loss_state() == RaftMemberDataLossState::Empty
                    && message.to_incarnation != self.incarnation() =>
            {
                false
            }
            RaftPeerMessageType::Vote | RaftPeerMessageType::PreVote => {
                message.commit_term <= message.term && message.log_term <= message.term
            }
            _ => true,
        }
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

        // Followers normally learn a new commit index from the next append or heartbeat. Not
        // broadcasting it separately halves the number of messages. But a recovering member ignores
        // the commit index in heartbeats. So while any peer is recovering, each new commit index is
        // broadcast at once.
        self.raw_node
            .skip_bcast_commit(self.recovering_peers.is_empty());
    }

    /// Whether the leader that sent `append` lacks an entry that this member has committed. This
    /// never happens in a correct group. The Raft library would not notice the problem, and would
    /// tell the leader that the logs match up to the commit index.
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
    /// An acknowledgement is held back until its entries are persisted. A message that is outdated,
    /// or that this member must not send, is dropped.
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

        match kind {
            RaftPeerMessageType::Append => {
                return self.send_entries(message, &raft_message.entries);
            }
            RaftPeerMessageType::Snapshot => {
                let store = self.raw_node.store();
                let log_base = store.log.base();
                let membership_at_base = store.hard_state.conf_at(log_base.index).cloned();

                // The snapshot is one small message, so report it as delivered at once. If it is
                // lost, the follower rejects the next append, and the library sends another
                // snapshot.
                self.raw_node
                    .report_snapshot(raft_message.to, SnapshotStatus::Finish);

                // The snapshot describes the log's base, the point up to which the log is
                // compacted. Drop the snapshot if the base has moved since the library created the
                // snapshot.
                if log_base.index != raft_message.get_snapshot().get_metadata().index {
                    return;
                }
                let Some(membership) = membership_at_base else {
                    return;
                };
                message.snapshot = Some(Box::new(RaftSnapshotMetadata {
                    compaction_point: log_base,
                    membership,
                }));
            }
            RaftPeerMessageType::RejoinResponse => {
                // A rejoin is implemented with the library's read-index request. The library puts
                // the request's context into the data of the response's first entry, so move it to
                // `context`.
                if let Some(entry) = raft_message.take_entries().first() {
                    message.context = entry.data.to_vec();
                }
            }
            RaftPeerMessageType::Vote | RaftPeerMessageType::PreVote
                if !self.knows_log_start && self.log().last_index() > 0 =>
            {
                // A member that has entries must not ask for votes until it knows where its log
                // starts.
                return;
            }
            RaftPeerMessageType::VoteResponse if !raft_message.reject => {
                self.granted_vote = Some((raft_message.term, raft_message.to))
            }
            RaftPeerMessageType::Heartbeat => {
                self.peers_owing_heartbeat_response.insert(raft_message.to);
            }
            RaftPeerMessageType::HeartbeatResponse
                if self.data_loss_state() == RaftMemberDataLossState::Empty =>
            {
                // A member that started with an empty disk has forgotten its votes, so it must not
                // confirm the leader's read-index requests. Echoing the heartbeat's context would
                // confirm them.
                message.context.clear()
            }
            RaftPeerMessageType::AppendResponse if !raft_message.reject => {
                if !self.is_recovered() {
                    // A member that may have lost entries may acknowledge only entries that are
                    // committed already.
                    message.index = message.index.min(self.raw_node.raft.raft_log.committed);
                }
                if message.index > self.log().persisted() {
                    self.acks_awaiting_persist.push_back(message);
                    return;
                }
            }
            _ => {}
        }

        self.send(message);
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

        // `message` is also empty if the loop stopped at the first entry. Send an empty append only if
        // the library has asked for one.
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
        // A rejoin is implemented with the library's read-index request.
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

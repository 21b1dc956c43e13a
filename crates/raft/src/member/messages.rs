//! Messages between members: checks of incoming ones, and conversion from and to the library's
//! type.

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
    /// Whether the library may see the message. It panics on messages that no correct member sends.
    pub(super) fn admit(&mut self, m: &mut RaftPeerMessage, frames: &[u8]) -> bool {
        if m.to != self.id || m.from == self.id || m.frames_len() != frames.len() as u64 {
            return false;
        }
        // The message is from an earlier session of the sender, whose log may have been longer.
        let known = self.incarnation_by_peer.get(&m.from).copied().unwrap_or(0);
        if m.from_incarnation < known {
            return false;
        }
        if self.incarnation_by_peer.len() < 4 * MAX_MEMBERS || known > 0 {
            self.incarnation_by_peer.insert(m.from, m.from_incarnation);
        }
        if self.conf().contains(m.from) {
            self.last_heard_tick_by_peer
                .insert(m.from, self.ticks_since_start);
        }
        if m.is_sender_recovering && self.conf().contains(m.from) {
            self.recovering_peers.insert(m.from);
        } else {
            self.recovering_peers.remove(&m.from);
        }
        if m.is_sender_ineligible_to_lead && self.conf().contains(m.from) {
            self.peers_ineligible_to_lead.insert(m.from);
        } else {
            self.peers_ineligible_to_lead.remove(&m.from);
        }
        // Followers learn the commit index with the next entries or the next heartbeat, which
        // halves the number of messages. Members that may not acknowledge take it from entries
        // only.
        self.raw_node
            .skip_bcast_commit(self.recovering_peers.is_empty());
        let raft = &self.raw_node.raft;
        let log = &raft.raft_log;
        let last = log.last_index();
        let committed = log.committed;
        match m.kind {
            RaftPeerMessageType::Append => {
                if !self.knows_log_start || m.log_term > m.term {
                    return false;
                }
                // A leader has every entry that is committed here, so the terms of its log are not
                // lower there.
                if m.index >= committed && m.log_term < log.term(committed).unwrap_or(0) {
                    return false;
                }
                let mut rest = frames;
                let whole = m.entries.iter().all(|e| {
                    let (frame, behind) = rest.split_at(e.frame_len as usize);
                    rest = behind;
                    self.log().verify(e, frame)
                });
                whole && (frames.is_empty() || self.log_mut().has_room(frames.len() as u64))
            }
            RaftPeerMessageType::Heartbeat => {
                // A member that may have lost its tail must not apply the leader's commit index to
                // its own log.
                if !self.sound() || m.commit > last {
                    m.commit = 0;
                }
                true
            }
            RaftPeerMessageType::AppendResponse => m.index <= last && m.reject_hint <= last,
            RaftPeerMessageType::Snapshot => m.snapshot.as_ref().is_some_and(|s| {
                !s.membership.voters.is_empty()
                    && s.compaction_point.term <= m.term
                    && (s.compaction_point.index == 0) == (s.compaction_point.term == 0)
            }),
            RaftPeerMessageType::TimeoutNow => {
                m.from == raft.leader_id
                    && m.term == raft.term
                    && log.persisted == last
                    && self.sound()
                    && self.ineligibility().is_none()
            }
            // A member that has forgotten its votes grants one only to a request that was sent in
            // this session. An older request may be older than a vote that it has forgotten.
            RaftPeerMessageType::Vote
                if self.standing() == RaftMemberDataLossState::Empty
                    && m.to_incarnation != self.session() =>
            {
                false
            }
            RaftPeerMessageType::Vote | RaftPeerMessageType::PreVote => {
                m.commit_term <= m.term && m.log_term <= m.term
            }
            _ => true,
        }
    }

    /// Whether a leader lacks an entry that is committed here. No correct group has such a leader.
    /// The library would not notice, and tell the leader that the logs are equal up to there.
    ///
    /// # Errors
    ///
    /// If the term of the entry before the new ones cannot be read.
    pub(super) fn contradicts(&self, m: &RaftPeerMessage) -> io::Result<bool> {
        let raft = &self.raw_node.raft;
        let store = self.raw_node.store();
        if m.term < raft.term {
            return Ok(false);
        }
        let differs = store.term(m.index).is_ok_and(|term| term != m.log_term);
        store.take_read_error()?;
        Ok(differs && m.index <= raft.raft_log.committed)
    }

    /// Sends a message of the library as one of ours. Entries become descriptors, which say where
    /// their frames lie.
    pub(super) fn send_raft_message(&mut self, mut m: Message) {
        let Some(kind) = to_kind(m.get_msg_type()) else {
            return;
        };
        let mut ours = RaftPeerMessage::new(kind, self.id, m.to);
        ours.term = m.term;
        ours.log_term = m.log_term;
        ours.index = m.index;
        ours.commit = m.commit;
        ours.commit_term = m.commit_term;
        ours.reject = m.reject;
        ours.reject_hint = m.reject_hint;
        ours.context = m.context.to_vec();
        match kind {
            RaftPeerMessageType::Append => return self.send_entries(ours, &m.entries),
            RaftPeerMessageType::Snapshot => {
                let store = self.raw_node.store();
                let base = store.log.base();
                let conf = store.hard_state.conf_at(base.index).cloned();
                // The snapshot is one small message. If it is lost, the next probe shows that.
                self.raw_node.report_snapshot(m.to, SnapshotStatus::Finish);
                let Some(membership) =
                    conf.filter(|_| base.index == m.get_snapshot().get_metadata().index)
                else {
                    return;
                };
                ours.snapshot = Some(Box::new(RaftSnapshotMetadata {
                    compaction_point: base,
                    membership,
                }));
            }
            RaftPeerMessageType::RejoinResponse => {
                if let Some(entry) = m.take_entries().first() {
                    ours.context = entry.data.to_vec();
                }
            }
            RaftPeerMessageType::Vote | RaftPeerMessageType::PreVote
                if !self.knows_log_start && self.log().last_index() > 0 =>
            {
                return;
            }
            RaftPeerMessageType::VoteResponse if !m.reject => {
                self.granted_vote_term_and_candidate = Some((m.term, m.to))
            }
            RaftPeerMessageType::Heartbeat => {
                self.peers_owing_heartbeat_response.insert(m.to);
            }
            RaftPeerMessageType::HeartbeatResponse
                if self.standing() == RaftMemberDataLossState::Empty =>
            {
                ours.context.clear()
            }
            RaftPeerMessageType::AppendResponse if !m.reject => {
                if !self.sound() {
                    // A member that may have lost entries may acknowledge only entries that are
                    // committed already.
                    ours.index = ours.index.min(self.raw_node.raft.raft_log.committed);
                }
                if ours.index > self.log().persisted() {
                    self.acks_awaiting_persist.push_back(ours);
                    return;
                }
            }
            _ => {}
        }
        self.send(ours);
    }

    /// Sends the entries of one library message. They may need several messages, each with about
    /// [`APPEND_BYTES`] of frames.
    fn send_entries(&mut self, head: RaftPeerMessage, entries: &[Entry]) {
        let mut now = head.clone();
        let mut bytes = 0;
        for entry in entries {
            let Some(d) = self
                .log()
                .entry(entry.index)
                .filter(|d| d.term == entry.term)
            else {
                // The entry was cut or compacted in the meantime; the library asks again.
                break;
            };
            bytes += u64::from(d.frame_len);
            if !now.entries.is_empty() && (bytes > APPEND_BYTES || now.entries.len() == MAX_ENTRIES)
            {
                let mut next = head.clone();
                (next.index, next.log_term) =
                    (d.index - 1, now.entries.last().map_or(0, |e| e.term));
                bytes = u64::from(d.frame_len);
                let full = std::mem::replace(&mut now, next);
                self.send(full);
            }
            now.entries.push(d);
        }
        if entries.is_empty() || !now.entries.is_empty() {
            self.send(now);
        }
    }

    pub(super) fn send(&mut self, mut m: RaftPeerMessage) {
        let is_ineligible = self.ineligible_to_lead_since_tick.is_some();
        let hard = &self.raw_node.store().hard_state;
        let is_saved = |vote| hard.term > m.term || (hard.term, hard.vote) == (m.term, vote);
        match m.kind {
            RaftPeerMessageType::Vote => debug_assert!(is_saved(self.id)),
            RaftPeerMessageType::VoteResponse if !m.reject => {
                debug_assert!(is_saved(m.to));
            }
            RaftPeerMessageType::AppendResponse if !m.reject => {
                debug_assert!(m.index <= self.log().persisted());
            }
            _ => {}
        }
        m.from_incarnation = hard.incarnation;
        m.to_incarnation = self.incarnation_by_peer.get(&m.to).copied().unwrap_or(0);
        m.is_sender_recovering = hard.data_loss_state != RaftMemberDataLossState::Recovered;
        m.sender_started_with_empty_disk = hard.data_loss_state == RaftMemberDataLossState::Empty;
        m.is_sender_ineligible_to_lead = is_ineligible;
        m.elected_unanimously = self.leader_term_and_first_index.is_some()
            && self.unanimous_election_term == Some(self.raw_node.raft.term);
        self.pending_actions.messages.push(m);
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

pub(super) fn to_raft(
    m: RaftPeerMessage,
    entries: &[RaftEntryDescriptor],
    snapshot: Option<&RaftSnapshotMetadata>,
) -> Message {
    let mut to = Message::default();
    to.set_msg_type(match m.kind {
        RaftPeerMessageType::Append => MessageType::MsgAppend,
        RaftPeerMessageType::AppendResponse => MessageType::MsgAppendResponse,
        RaftPeerMessageType::Vote => MessageType::MsgRequestVote,
        RaftPeerMessageType::VoteResponse => MessageType::MsgRequestVoteResponse,
        RaftPeerMessageType::Snapshot => MessageType::MsgSnapshot,
        RaftPeerMessageType::Heartbeat => MessageType::MsgHeartbeat,
        RaftPeerMessageType::HeartbeatResponse => MessageType::MsgHeartbeatResponse,
        RaftPeerMessageType::TimeoutNow => MessageType::MsgTimeoutNow,
        RaftPeerMessageType::Rejoin => MessageType::MsgReadIndex,
        RaftPeerMessageType::RejoinResponse => MessageType::MsgReadIndexResp,
        RaftPeerMessageType::PreVote => MessageType::MsgRequestPreVote,
        RaftPeerMessageType::PreVoteResponse => MessageType::MsgRequestPreVoteResponse,
    });
    to.from = m.from;
    to.to = m.to;
    to.term = m.term;
    to.log_term = m.log_term;
    to.index = m.index;
    to.commit = m.commit;
    to.commit_term = m.commit_term;
    to.reject = m.reject;
    to.reject_hint = m.reject_hint;
    to.context = m.context.into();
    if !entries.is_empty() {
        to.set_entries(entries.iter().map(to_entry).collect::<Vec<_>>().into());
    }
    if let Some(snapshot) = snapshot {
        let metadata = to.mut_snapshot().mut_metadata();
        metadata.index = snapshot.compaction_point.index;
        metadata.term = snapshot.compaction_point.term;
        let mut conf = to_conf_state(&snapshot.membership);
        if !snapshot.membership.contains(m.to) {
            // The receiver was added behind the beginning of the log, and will read that entry.
            // Until then it is a learner.
            conf.mut_learners().push(m.to);
        }
        metadata.set_conf_state(conf);
    }
    to
}

//! Messages between members, in an encoding of our own: fixed fields, bounded lists, and none of
//! the library's decoders.
//!
//! The frames of the entries are not part of the encoding. They follow the message one after the
//! other, each as long as its descriptor says ([`RaftPeerMessage::frames_len`]).

use super::entry::{
    Membership, RaftEntryDescriptor, RaftEntryKind, RaftFieldReader, RaftLogCompactionPoint,
};

/// The most entries of one message. What fits into [`super::message::APPEND_BYTES`] is usually far
/// less.
pub const MAX_ENTRIES: usize = 16 * 1024;
/// Bytes of frames in one message. A message with entries has at least one frame.
pub const APPEND_BYTES: u64 = 1024 * 1024;
/// The longest context, in bytes. The receiver sends it back unchanged.
pub const MAX_CONTEXT: usize = 32;
/// The most bytes of frames in one message. One frame may be larger than
/// [`super::message::APPEND_BYTES`], but not larger than this.
pub const MAX_FRAMES: u64 = 64 * 1024 * 1024;
/// The longest encoded message, without its frames.
pub const MAX_ENCODED: usize = 1024 * 1024;

const VERSION: u8 = 1;
const ENTRY_BYTES: usize = 21;

/// The type of a message. Messages of the library that never leave a member have no type here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RaftPeerMessageType {
    /// Entries, with the commit index.
    Append = 1,
    /// Answer to an append: the index up to which the log agrees and is persisted, or the index to
    /// try next.
    AppendResponse = 2,
    /// A candidate asks for a vote.
    Vote = 3,
    /// The response to such a request.
    VoteResponse = 4,
    /// The leader's log begins behind the end of the follower's log: the follower begins at the
    /// leader's base.
    Snapshot = 5,
    /// Heartbeat of a leader.
    Heartbeat = 6,
    /// The response to a heartbeat.
    HeartbeatResponse = 7,
    /// Asks the receiver to start an election at once (leadership transfer).
    TimeoutNow = 8,
    /// A member that may not vote or acknowledge reports this, and asks for the commit index.
    Rejoin = 9,
    /// The commit index at the time of that request.
    RejoinResponse = 10,
    /// A candidate asks whether it would get a vote.
    PreVote = 11,
    /// The response to such a request.
    PreVoteResponse = 12,
}

impl RaftPeerMessageType {
    fn from_u8(value: u8) -> Option<Self> {
        Some(match value {
            1 => Self::Append,
            2 => Self::AppendResponse,
            3 => Self::Vote,
            4 => Self::VoteResponse,
            5 => Self::Snapshot,
            6 => Self::Heartbeat,
            7 => Self::HeartbeatResponse,
            8 => Self::TimeoutNow,
            9 => Self::Rejoin,
            10 => Self::RejoinResponse,
            11 => Self::PreVote,
            12 => Self::PreVoteResponse,
            _ => return None,
        })
    }
}

/// Where the log of a follower begins again: the base of the leader's log, and the configuration
/// there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftSnapshotMetadata {
    /// The point before the leader's first entry.
    pub compaction_point: RaftLogCompactionPoint,
    /// The configuration in force there.
    pub membership: Membership,
}

/// One message. Fields that its type does not use are zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftPeerMessage {
    /// The type.
    pub kind: RaftPeerMessageType,
    /// The sender.
    pub from: u64,
    /// The receiver.
    pub to: u64,
    /// The session of the sender ([`super::entry::HardState`]).
    pub from_incarnation: u64,
    /// The session of the receiver, as far as the sender knows; 0 if the sender never got a message
    /// from it.
    pub to_incarnation: u64,
    /// The sender's term. In a pre-vote it is the term that the sender would campaign for.
    pub term: u64,
    /// Term of the entry at `index`.
    pub log_term: u64,
    /// In an append, the index before `entries`; in its response, the last index that agrees; in a
    /// vote, the last index of the candidate.
    pub index: u64,
    /// The commit index.
    pub commit: u64,
    /// The term of the entry at the commit index.
    pub commit_term: u64,
    /// Whether the receiver refuses.
    pub reject: bool,
    /// After a refusal: the index to try next.
    pub reject_hint: u64,
    /// The leader was elected by every voter.
    pub elected_unanimously: bool,
    /// The sender may not vote or acknowledge ([`super::entry::RaftMemberDataLossState`]).
    pub is_sender_recovering: bool,
    /// The sender began with an empty volume, so it has forgotten its votes too.
    pub sender_started_with_empty_disk: bool,
    /// The sender must not lead now ([`super::member::LeaderIneligibility`]).
    pub is_sender_ineligible_to_lead: bool,
    /// The receiver sends this back unchanged. It has at most [`MAX_CONTEXT`] bytes.
    pub context: Vec<u8>,
    /// Only in a message of the type [`RaftPeerMessageType::Snapshot`].
    pub snapshot: Option<Box<RaftSnapshotMetadata>>,
    /// The entries, without gaps, from `index + 1` on.
    pub entries: Vec<RaftEntryDescriptor>,
}

impl RaftPeerMessage {
    /// A message whose other fields are empty.
    pub fn new(kind: RaftPeerMessageType, from: u64, to: u64) -> Self {
        Self {
            kind,
            from,
            to,
            from_incarnation: 0,
            to_incarnation: 0,
            term: 0,
            log_term: 0,
            index: 0,
            commit: 0,
            commit_term: 0,
            reject: false,
            reject_hint: 0,
            elected_unanimously: false,
            is_sender_recovering: false,
            sender_started_with_empty_disk: false,
            is_sender_ineligible_to_lead: false,
            context: Vec::new(),
            snapshot: None,
            entries: Vec::new(),
        }
    }

    /// Bytes of the frames that follow the message.
    pub fn frames_len(&self) -> u64 {
        self.entries.iter().map(|e| u64::from(e.frame_len)).sum()
    }

    /// `version type flags from to session to_session term log_term index commit commit_term
    /// reject_hint context(1 + n) [base(24) conf] count(4) (term(8) position(8) len(4) kind(1))*`,
    /// big-endian.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flags = u8::from(self.reject)
            | u8::from(self.elected_unanimously) << 1
            | u8::from(self.is_sender_recovering) << 2
            | u8::from(self.sender_started_with_empty_disk) << 3
            | u8::from(self.snapshot.is_some()) << 4
            | u8::from(self.is_sender_ineligible_to_lead) << 5;
        out.extend_from_slice(&[VERSION, self.kind as u8, flags]);
        for n in [
            self.from,
            self.to,
            self.from_incarnation,
            self.to_incarnation,
            self.term,
            self.log_term,
            self.index,
            self.commit,
            self.commit_term,
            self.reject_hint,
        ] {
            out.extend_from_slice(&n.to_be_bytes());
        }
        out.push(self.context.len() as u8);
        out.extend_from_slice(&self.context);
        if let Some(snapshot) = &self.snapshot {
            for n in [
                snapshot.compaction_point.index,
                snapshot.compaction_point.term,
                snapshot.compaction_point.phy_offset,
            ] {
                out.extend_from_slice(&n.to_be_bytes());
            }
            snapshot.membership.put(out);
        }
        out.extend_from_slice(&(self.entries.len() as u32).to_be_bytes());
        for e in &self.entries {
            out.extend_from_slice(&e.term.to_be_bytes());
            out.extend_from_slice(&e.phy_offset.to_be_bytes());
            out.extend_from_slice(&e.frame_len.to_be_bytes());
            out.push(e.kind as u8);
        }
    }

    /// `None` for anything that no member sends: unknown versions and types, lists beyond their
    /// bounds, entries whose terms or positions go back, and surplus bytes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut r = RaftFieldReader(bytes);
        if r.u8()? != VERSION {
            return None;
        }
        let kind = RaftPeerMessageType::from_u8(r.u8()?)?;
        let flags = r.u8()?;
        if flags >= 1 << 6 {
            return None;
        }
        let mut m = Self::new(kind, r.u64()?, r.u64()?);
        m.from_incarnation = r.u64()?;
        m.to_incarnation = r.u64()?;
        m.term = r.u64()?;
        m.log_term = r.u64()?;
        m.index = r.u64()?;
        m.commit = r.u64()?;
        m.commit_term = r.u64()?;
        m.reject_hint = r.u64()?;
        m.reject = flags & 1 != 0;
        m.elected_unanimously = flags & 2 != 0;
        m.is_sender_recovering = flags & 4 != 0;
        m.sender_started_with_empty_disk = flags & 8 != 0;
        m.is_sender_ineligible_to_lead = flags & 32 != 0;
        let context = r.u8()? as usize;
        if m.from == 0 || m.to == 0 || m.term == 0 || context > MAX_CONTEXT {
            return None;
        }
        m.context = r.bytes(context)?.to_vec();
        let has_snapshot = flags & 16 != 0;
        if has_snapshot != (kind == RaftPeerMessageType::Snapshot) {
            return None;
        }
        if has_snapshot {
            let base = RaftLogCompactionPoint {
                index: r.u64()?,
                term: r.u64()?,
                phy_offset: r.u64()?,
            };
            let membership = Membership::take(&mut r)?;
            m.snapshot = Some(Box::new(RaftSnapshotMetadata {
                compaction_point: base,
                membership,
            }));
        }
        let count = r.u32()? as usize;
        if count > MAX_ENTRIES || (count > 0 && kind != RaftPeerMessageType::Append) {
            return None;
        }
        if r.0.len() != count * ENTRY_BYTES {
            return None;
        }
        m.index.checked_add(count as u64 + 1)?;
        m.entries.reserve_exact(count);
        let mut term = m.log_term;
        let mut end = 0;
        let mut total = 0_u64;
        for i in 0..count {
            let entry = RaftEntryDescriptor {
                index: m.index + 1 + i as u64,
                term: r.u64()?,
                phy_offset: r.u64()?,
                frame_len: r.u32()?,
                kind: RaftEntryKind::from_u8(r.u8()?)?,
            };
            total += u64::from(entry.frame_len);
            if entry.term < term
                || entry.term > m.term
                || entry.frame_len == 0
                || entry.phy_offset < end
                || entry
                    .phy_offset
                    .checked_add(u64::from(entry.frame_len))
                    .is_none()
                || total > MAX_FRAMES
            {
                return None;
            }
            (term, end) = (entry.term, entry.end());
            m.entries.push(entry);
        }
        Some(m)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message() -> RaftPeerMessage {
        let mut m = RaftPeerMessage::new(RaftPeerMessageType::Append, 1, 2);
        (m.from_incarnation, m.term, m.log_term, m.index, m.commit) = (5, 9, 3, 100, 90);
        (m.elected_unanimously, m.is_sender_ineligible_to_lead) = (true, true);
        m.context = b"abc".to_vec();
        m.entries = (0..3)
            .map(|i| RaftEntryDescriptor {
                index: 101 + i,
                term: 3 + i,
                phy_offset: 1000 * i,
                frame_len: 100,
                kind: RaftEntryKind::Records,
            })
            .collect();
        m
    }

    fn encoded(m: &RaftPeerMessage) -> Vec<u8> {
        let mut out = Vec::new();
        m.encode(&mut out);
        out
    }

    #[test]
    fn messages_survive_the_wire() {
        assert_eq!(
            RaftPeerMessage::decode(&encoded(&message())),
            Some(message())
        );
        let mut m = RaftPeerMessage::new(RaftPeerMessageType::Snapshot, 1, 2);
        m.term = 4;
        m.snapshot = Some(Box::new(RaftSnapshotMetadata {
            compaction_point: RaftLogCompactionPoint {
                index: 9,
                term: 3,
                phy_offset: 4096,
            },
            membership: Membership::of_voters([(1, "a:1".into()), (2, "b:2".into())]),
        }));
        assert_eq!(RaftPeerMessage::decode(&encoded(&m)), Some(m));
    }

    #[test]
    fn terms_and_positions_that_go_back_are_no_message() {
        let mut m = message();
        m.entries[1].term = 2;
        assert_eq!(RaftPeerMessage::decode(&encoded(&m)), None);
        let mut m = message();
        m.entries[2].phy_offset = 1050;
        assert_eq!(RaftPeerMessage::decode(&encoded(&m)), None);
        let mut m = message();
        m.entries[2].term = 10;
        assert_eq!(RaftPeerMessage::decode(&encoded(&m)), None);
        let mut m = message();
        m.index = u64::MAX - 1;
        assert_eq!(RaftPeerMessage::decode(&encoded(&m)), None);
    }

    proptest! {
        #[test]
        fn bytes_of_the_network_never_panic(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..300),
            at in 0_usize..200,
            with in any::<u8>(),
        ) {
            let _ = RaftPeerMessage::decode(&bytes);
            let good = encoded(&message());
            bytes.splice(..0, good.iter().copied());
            let _ = RaftPeerMessage::decode(&bytes);
            bytes.truncate(good.len());
            let at = at % bytes.len();
            bytes[at] = with;
            if let Some(m) = RaftPeerMessage::decode(&bytes) {
                prop_assert_eq!(encoded(&m), bytes);
            }
        }
    }
}

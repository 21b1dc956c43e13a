//! The messages between Raft members, and their encoding. The encoding is our own: it has fixed
//! fields and bounded lists, and does not use the decoders of the Raft library.
//!
//! An encoded message contains only a descriptor for each log entry. The data of an entry is called
//! its frame. The frames are sent after the message, back to back. Each descriptor gives the length
//! of its frame ([`RaftPeerMessage::frames_len`]).

use super::entry::{
    Membership, RaftEntryDescriptor, RaftEntryKind, RaftFieldReader, RaftLogCompactionPoint,
};

/// The maximum number of entries in one message. [`APPEND_BYTES`] usually allows far fewer.
pub const MAX_ENTRIES: usize = 16 * 1024;
/// The target size of the frames in one message. A larger frame is sent in a message of its own.
pub const APPEND_BYTES: u64 = 1024 * 1024;
/// The maximum length of a message's `context` field, in bytes. The receiver sends the context back
/// unchanged.
pub const MAX_CONTEXT: usize = 32;
/// The maximum total size of the frames in one message. A single frame may exceed
/// [`super::message::APPEND_BYTES`], but never this limit.
pub const MAX_FRAMES: u64 = 64 * 1024 * 1024;
/// The longest encoded message, without its frames.
pub const MAX_ENCODED: usize = 1024 * 1024;

const VERSION: u8 = 1;
const ENTRY_BYTES: usize = 21;

/// The type of a message between members. The Raft library also has local messages that never leave
/// a member, and this enum omits them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RaftPeerMessageType {
    /// A leader sends entries and its commit index.
    Append = 1,
    /// The response to an append. On success, it contains the last index that the follower has
    /// persisted and that matches the leader's log. On rejection, it contains the index that the
    /// leader should try next.
    AppendResponse = 2,
    /// A candidate asks for a vote.
    Vote = 3,
    /// The response to [`Self::Vote`].
    VoteResponse = 4,
    /// Tells a follower to discard its log, and to begin a new one at the point where the leader's
    /// log starts. The leader sends this message when its own log starts after the end of the
    /// follower's log. A snapshot at index 0 only carries the group's first configuration.
    Snapshot = 5,
    /// Heartbeat of a leader.
    Heartbeat = 6,
    /// The response to a heartbeat.
    HeartbeatResponse = 7,
    /// Asks the receiver to start an election at once (leadership transfer).
    TimeoutNow = 8,
    /// A recovering member reports that it is not allowed to vote or to acknowledge entries, and
    /// asks for the commit index.
    Rejoin = 9,
    /// The response to [`Self::Rejoin`], with the index that the member must reach to recover.
    RejoinResponse = 10,
    /// A candidate asks whether it would get a vote.
    PreVote = 11,
    /// The response to [`Self::PreVote`].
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

/// The content of a snapshot message: the point at which the leader's log starts, and the group's
/// configuration at that point. The follower begins its new log there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftSnapshotMetadata {
    /// The point before the leader's first entry.
    pub compaction_point: RaftLogCompactionPoint,
    /// The configuration in force at the compaction point.
    pub membership: Membership,
}

/// A message between two Raft members. Fields that the message's type does not use are zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftPeerMessage {
    /// The type.
    pub kind: RaftPeerMessageType,
    /// The sender.
    pub from: u64,
    /// The receiver.
    pub to: u64,
    /// The sender's incarnation, which is the number of its current session
    /// ([`super::entry::HardState`]).
    pub from_incarnation: u64,
    /// The receiver's incarnation (session number), as far as the sender knows. It is 0 if the
    /// sender has never got a message from the receiver.
    pub to_incarnation: u64,
    /// The sender's term. In a pre-vote it is the term that the sender would campaign for.
    pub term: u64,
    /// Term of the entry at `index`.
    pub log_term: u64,
    /// An entry index whose meaning depends on the message type. In an append, it is the index just
    /// before `entries`. In an append response, it is the last index at which the logs match. In a
    /// vote request, it is the candidate's last index.
    pub index: u64,
    /// The commit index.
    pub commit: u64,
    /// The term of the entry at the commit index.
    pub commit_term: u64,
    /// In a response, whether the request was rejected.
    pub reject: bool,
    /// In a rejection, the index to try next.
    pub reject_hint: u64,
    /// Whether every voter has voted for the leader.
    pub elected_unanimously: bool,
    /// Whether the sender is recovering from a possible data loss, and so is not allowed to vote or
    /// to acknowledge entries ([`super::entry::RaftMemberDataLossState`]).
    pub is_sender_recovering: bool,
    /// Whether the sender started with an empty volume. Such a member has lost not only its log,
    /// but also the record of its votes.
    pub sender_started_with_empty_disk: bool,
    /// Whether the sender is currently ineligible to lead ([`super::member::LeaderIneligibility`]).
    pub is_sender_ineligible_to_lead: bool,
    /// Opaque bytes that the receiver sends back unchanged. There are at most [`MAX_CONTEXT`] of
    /// them.
    pub context: Vec<u8>,
    /// The metadata of the snapshot. It is set only in a message of the type
    /// [`RaftPeerMessageType::Snapshot`].
    pub snapshot: Option<Box<RaftSnapshotMetadata>>,
    /// The entries, without gaps, from `index + 1` on.
    pub entries: Vec<RaftEntryDescriptor>,
}

impl RaftPeerMessage {
    /// Creates a message with this type, sender and receiver. All other fields are empty.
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

    /// Appends the message to `out`, with all numbers big-endian. Widths are in bytes:
    ///
    /// - `version(1) kind(1) flags(1)`
    /// - ten fields of 8 bytes each, starting with `from` and ending with `reject_hint`
    /// - `context_len(1) context`
    /// - only with a snapshot: `index(8) term(8) phy_offset(8) membership`
    /// - `count(4)`, then for each entry `term(8) phy_offset(8) frame_len(4) kind(1)`
    ///
    /// The indices of the entries are not written, because the entries are numbered consecutively
    /// from `self.index + 1` on.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flags = u8::from(self.reject)
            | u8::from(self.elected_unanimously) << 1
            | u8::from(self.is_sender_recovering) << 2
            | u8::from(self.sender_started_with_empty_disk) << 3
            | u8::from(self.snapshot.is_some()) << 4
            | u8::from(self.is_sender_ineligible_to_lead) << 5;
        out.extend_from_slice(&[VERSION, self.kind as u8, flags]);

        for field in [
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
            out.extend_from_slice(&field.to_be_bytes());
        }

        out.push(self.context.len() as u8);
        out.extend_from_slice(&self.context);

        if let Some(snapshot) = &self.snapshot {
            for field in [
                snapshot.compaction_point.index,
                snapshot.compaction_point.term,
                snapshot.compaction_point.phy_offset,
            ] {
                out.extend_from_slice(&field.to_be_bytes());
            }
            snapshot.membership.put(out);
        }

        out.extend_from_slice(&(self.entries.len() as u32).to_be_bytes());
        for entry in &self.entries {
            out.extend_from_slice(&entry.term.to_be_bytes());
            out.extend_from_slice(&entry.phy_offset.to_be_bytes());
            out.extend_from_slice(&entry.frame_len.to_be_bytes());
            out.push(entry.kind as u8);
        }
    }

    /// Decodes a message in the format of [`Self::encode`]. Returns `None` for anything that a
    /// correct Raft member never sends:
    ///
    /// - an unknown version, type or flag
    /// - a member id or term of 0
    /// - a context or a list of entries that is too long
    /// - entries whose terms or log positions decrease
    /// - trailing bytes
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = RaftFieldReader(bytes);
        if reader.u8()? != VERSION {
            return None;
        }
        let kind = RaftPeerMessageType::from_u8(reader.u8()?)?;
        let flags = reader.u8()?;
        // Only the lowest six bits are defined.
        if flags >= 1 << 6 {
            return None;
        }

        let from = reader.u64()?;
        let to = reader.u64()?;
        let mut message = Self::new(kind, from, to);
        message.from_incarnation = reader.u64()?;
        message.to_incarnation = reader.u64()?;
        message.term = reader.u64()?;
        message.log_term = reader.u64()?;
        message.index = reader.u64()?;
        message.commit = reader.u64()?;
        message.commit_term = reader.u64()?;
        message.reject_hint = reader.u64()?;

        let is_bit_set = |bit: u8| flags & (1 << bit) != 0;
        message.reject = is_bit_set(0);
        message.elected_unanimously = is_bit_set(1);
        message.is_sender_recovering = is_bit_set(2);
        message.sender_started_with_empty_disk = is_bit_set(3);
        let has_snapshot = is_bit_set(4);
        message.is_sender_ineligible_to_lead = is_bit_set(5);

        // Member ids and terms start at 1.
        let has_zero_id_or_term = message.from == 0 || message.to == 0 || message.term == 0;
        let context_len = reader.u8()? as usize;
        if has_zero_id_or_term || context_len > MAX_CONTEXT {
            return None;
        }
        message.context = reader.bytes(context_len)?.to_vec();

        // A snapshot message must carry a snapshot, and no other message may.
        if has_snapshot != (kind == RaftPeerMessageType::Snapshot) {
            return None;
        }
        if has_snapshot {
            let compaction_point = RaftLogCompactionPoint {
                index: reader.u64()?,
                term: reader.u64()?,
                phy_offset: reader.u64()?,
            };
            let membership = Membership::take(&mut reader)?;
            message.snapshot = Some(Box::new(RaftSnapshotMetadata {
                compaction_point,
                membership,
            }));
        }

        message.entries = message.decode_entries(&mut reader)?;
        Some(message)
    }

    /// Decodes and validates the entries of this message, which must fill the rest of `reader`.
    #[inline]
    fn decode_entries(&self, reader: &mut RaftFieldReader<'_>) -> Option<Vec<RaftEntryDescriptor>> {
        let count = reader.u32()? as usize;
        if count > MAX_ENTRIES || (count > 0 && self.kind != RaftPeerMessageType::Append) {
            return None;
        }
        if reader.0.len() != count * ENTRY_BYTES {
            return None;
        }
        // The entries are numbered from `self.index + 1` on. Reject the message if these indices
        // would overflow.
        let _index_after_entries = self.index.checked_add(count as u64 + 1)?;

        // `self.log_term` is the term of the entry that precedes the first entry of this message.
        let mut entries = Vec::with_capacity(count);
        let mut previous_term = self.log_term;
        let mut previous_frame_end = 0;
        let mut total_frame_bytes = 0_u64;
        for i in 0..count {
            let entry = RaftEntryDescriptor {
                index: self.index + 1 + i as u64,
                term: reader.u64()?,
                phy_offset: reader.u64()?,
                frame_len: reader.u32()?,
                kind: RaftEntryKind::from_u8(reader.u8()?)?,
            };
            let frame_end = entry.phy_offset.checked_add(u64::from(entry.frame_len))?;
            total_frame_bytes += u64::from(entry.frame_len);

            // Terms never decrease and never exceed the sender's term. Each entry describes a
            // frame, which is a byte range of the log. Frames are not empty and do not overlap.
            let has_valid_term = (previous_term..=self.term).contains(&entry.term);
            let has_valid_frame = entry.frame_len > 0 && entry.phy_offset >= previous_frame_end;
            let is_too_large = total_frame_bytes > MAX_FRAMES;
            if !has_valid_term || !has_valid_frame || is_too_large {
                return None;
            }

            previous_term = entry.term;
            previous_frame_end = frame_end;
            entries.push(entry);
        }
        Some(entries)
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
    fn peer_messages_round_trip() {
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
    fn decreasing_terms_and_positions_are_rejected() {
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

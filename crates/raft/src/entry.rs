//! Raft entries, the log that stores them, and the hard state. The hard state is the part of a
//! member's state that must be durable before the member sends a message.

use std::collections::BTreeMap;
use std::io;

/// The maximum number of members of a group, including learners. It bounds the size of every table
/// and every message.
pub const MAX_MEMBERS: usize = 16;
/// The longest address of a member, in bytes.
pub const MAX_ADDRESS: usize = 256;
/// The maximum number of configurations in the hard state. Each membership change adds a
/// configuration. Log compaction drops a configuration once the entry that replaced it is no longer
/// in the log.
pub const MAX_CONFS: usize = 4096;

/// The kind of content that a Raft entry holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RaftEntryKind {
    /// Records of messages.
    Records = 0,
    /// No content. A leader writes this entry first in its term.
    Empty = 1,
    /// One [`RaftMembershipChange`].
    Change = 2,
    /// The controller's table of broker groups.
    Tables = 3,
}

impl RaftEntryKind {
    /// The kind with this number.
    pub fn from_u8(value: u8) -> Option<Self> {
        match value {
            0 => Some(Self::Records),
            1 => Some(Self::Empty),
            2 => Some(Self::Change),
            3 => Some(Self::Tables),
            _ => None,
        }
    }
}

/// Describes a Raft entry by its index, its term and its position in the CommitLog. All three
/// values, including the position, are the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftEntryDescriptor {
    /// The Raft index. The first entry has index 1, and there are no gaps.
    pub index: u64,
    /// The term of the leader that wrote the entry. It is never lower than the term of the entry
    /// before.
    pub term: u64,
    /// Where the frame (its header) begins in the CommitLog.
    pub phy_offset: u64,
    /// Length of the frame in bytes, header included.
    pub frame_len: u32,
    /// What the entry holds.
    pub kind: RaftEntryKind,
}

impl RaftEntryDescriptor {
    /// Where the frame ends. The next frame begins here, or at the beginning of the next segment.
    pub fn end(&self) -> u64 {
        self.phy_offset + u64::from(self.frame_len)
    }
}

/// The point just before a log's first entry. The entries up to this point were removed by
/// compaction. If no entry was ever removed, all fields are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftLogCompactionPoint {
    /// The last index that is no longer in the log.
    pub index: u64,
    /// The term of the entry at that index.
    pub term: u64,
    /// The position at which the frame of the log's first entry begins, or will begin if the log is
    /// empty. This is always the beginning of a segment.
    pub phy_offset: u64,
}

/// The interface through which Raft uses the CommitLog as its log. Only the Raft group's thread
/// calls these methods. But while the [`gate`](super::gate::RaftProposalGate) is open, the send
/// path can append messages concurrently.
///
/// Invariant: `base().index <= persisted() <= last_index()`.
///
/// If a method returns an error, the member stops and reports the error.
pub trait RaftEntryLog {
    /// The point before the first entry. It moves forward when old segments are deleted. A segment
    /// may be deleted only once the member has applied an entry in a later segment
    /// ([`super::member::RaftMember::applied_and_persisted_index`]).
    fn base(&self) -> RaftLogCompactionPoint;

    /// Returns the index of the last entry that was appended or [adopted](Self::adopt). For an
    /// empty log, returns `base().index`.
    fn last_index(&self) -> u64;

    /// Returns the term of an entry in `base().index ..= last_index()`, or `None` if the entry is
    /// out of range or cannot be read. The Raft library calls this often, so implementations should
    /// keep the terms in memory. The terms need little space, because long runs of entries share a
    /// term.
    fn term(&self, index: u64) -> Option<u64>;

    /// The entry at this index, if it is in the log and can be read.
    fn entry(&self, index: u64) -> Option<RaftEntryDescriptor>;

    /// Appends the entry's whole frame to `out`, from the tail ring or from the file.
    fn read(&self, entry: &RaftEntryDescriptor, out: &mut Vec<u8>) -> io::Result<()>;

    /// Returns the part of the entry's frame that follows the header. Used for
    /// [`RaftEntryKind::Change`].
    fn payload(&self, entry: &RaftEntryDescriptor) -> io::Result<Vec<u8>>;

    /// Whether `frame`, which came from the network, is the frame that `entry` describes. The
    /// length, index, term, position, kind and checksums must all match. The member checks this
    /// before it accepts the entry.
    fn verify(&self, entry: &RaftEntryDescriptor, frame: &[u8]) -> bool;

    /// Whether the log has room for `bytes` bytes of frames now. There is no room while the disk is
    /// full or too far behind with its writes. The call may block briefly.
    ///
    /// The member calls this before it processes an append message. If there is no room, the member
    /// drops the message, and the leader resends the entries.
    fn has_room(&mut self, bytes: u64) -> bool;

    /// Appends an entry on a follower. `entry.index` is `last_index() + 1`. If `entry.phy_offset`
    /// is the beginning of the next segment, the rest of the current one is filled with a blank
    /// record, as upstream does. The member calls this only after [`RaftEntryLog::has_room`] has
    /// returned `true`.
    fn append(&mut self, entry: &RaftEntryDescriptor, frame: &[u8]) -> io::Result<()>;

    /// Appends an entry that Raft itself has created, as opposed to a message from the send path.
    /// Called only on the leader, while its gate is closed, so that the send path cannot append.
    fn append_own(
        &mut self,
        index: u64,
        term: u64,
        kind: RaftEntryKind,
        payload: &[u8],
    ) -> io::Result<RaftEntryDescriptor>;

    /// Registers a frame as the next entry of the log. The send path has already appended this
    /// frame to the CommitLog.
    fn adopt(&mut self, entry: &RaftEntryDescriptor) -> io::Result<()>;

    /// Drops the entry at `index` and all later entries. **The truncation is durable when the call
    /// returns**: after a power failure, old entries must not mix with new ones and look like a
    /// valid log.
    fn truncate_from(&mut self, index: u64) -> io::Result<()>;

    /// Drops all entries and restarts the log after `base`. The reset is durable when the call
    /// returns.
    fn reset(&mut self, base: RaftLogCompactionPoint) -> io::Result<()>;

    /// Returns the index of the last persisted entry. Under SYNC_FLUSH, an entry counts as
    /// persisted once it is flushed. Under ASYNC_FLUSH, it only has to be written. The result never
    /// exceeds [`Self::last_index`].
    fn persisted(&self) -> u64;
}

/// Where the [`HardState`] is stored.
pub trait HardStateStore {
    /// Replaces the state. The new state is durable when the call returns, even under ASYNC_FLUSH.
    fn save(&mut self, state: &HardState) -> io::Result<()>;
}

/// Whether a member may vote and acknowledge.
///
/// A member that may have lost acknowledged entries neither votes nor counts toward a commit, until
/// one of two things has happened:
/// - It has caught up to a commit index that was read after its restart.
/// - It follows a leader for whom **all** voters voted. In that case, no member has more entries
///   than the leader.
///
/// This state is part of the [`HardState`], so it survives a second restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RaftMemberDataLossState {
    /// The member has every entry that it ever acknowledged.
    Recovered = 0,
    /// The member has its term and its vote, but it may lack the tail of its log: the machine went
    /// down under ASYNC_FLUSH.
    LostTail = 1,
    /// The member started with an empty volume, so it has forgotten its votes and acknowledgements.
    /// It does not vote. When the leader checks that it still leads (for a read-index request),
    /// this member gives no confirmation either, because it may have voted for a newer leader.
    Empty = 2,
}

/// The members of the group and their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// Members that vote, in ascending order.
    pub voters: Vec<u64>,
    /// Learners, in ascending order. They copy the log and do not vote.
    pub learners: Vec<u64>,
    /// `host:port` of each member whose address came with the change that added it.
    pub addresses: BTreeMap<u64, String>,
}

/// One step of a membership change. Each step is an entry of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftMembershipChange {
    /// Adds a member as a learner.
    AddLearner {
        /// The id of the member.
        id: u64,
        /// The `host:port` at which the other members reach the new member.
        address: String,
    },
    /// Makes a learner a voter.
    Promote {
        /// The id of the member.
        id: u64,
    },
    /// Removes a member from the group.
    Remove {
        /// The id of the member.
        id: u64,
    },
}

impl RaftMembershipChange {
    /// The id of the member that the change concerns.
    pub fn id(&self) -> u64 {
        match self {
            Self::AddLearner { id, .. } | Self::Promote { id } | Self::Remove { id } => *id,
        }
    }

    /// Encodes the change as `op(1) id(8) length(2) address`, big-endian.
    pub fn encode(&self) -> Vec<u8> {
        let (op, id, address) = match self {
            Self::AddLearner { id, address } => (1, id, address.as_str()),
            Self::Promote { id } => (2, id, ""),
            Self::Remove { id } => (3, id, ""),
        };
        let mut out = vec![op];
        out.extend_from_slice(&id.to_be_bytes());
        put_text(&mut out, address);
        out
    }

    /// Decodes a change. Returns `None` for anything that [`RaftMembershipChange::encode`] does not
    /// write.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = RaftFieldReader(bytes);
        let op = reader.u8()?;
        let id = reader.u64()?;
        let address = reader.text()?;
        if !reader.0.is_empty() || id == 0 {
            return None;
        }

        match op {
            1 => Some(Self::AddLearner { id, address }),
            2 if address.is_empty() => Some(Self::Promote { id }),
            3 if address.is_empty() => Some(Self::Remove { id }),
            _ => None,
        }
    }
}

impl Membership {
    /// A configuration with these voters and no learners.
    pub fn of_voters(voters: impl IntoIterator<Item = (u64, String)>) -> Self {
        let addresses: BTreeMap<u64, String> = voters.into_iter().collect();
        Self {
            voters: addresses.keys().copied().collect(),
            learners: Vec::new(),
            addresses,
        }
    }

    /// Whether the member `id` belongs to the group, as a voter or as a learner.
    pub fn contains(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    /// The configuration after this change.
    pub fn after(&self, change: &RaftMembershipChange) -> Self {
        let mut next = self.clone();
        let id = change.id();
        next.voters.retain(|&v| v != id);
        next.learners.retain(|&l| l != id);

        match change {
            RaftMembershipChange::AddLearner { address, .. } => {
                next.learners.push(id);
                next.addresses.insert(id, address.clone());
            }
            RaftMembershipChange::Promote { .. } => next.voters.push(id),
            RaftMembershipChange::Remove { .. } => {
                next.addresses.remove(&id);
            }
        }

        next.voters.sort_unstable();
        next.learners.sort_unstable();
        next
    }

    /// Appends the encoded membership: the voters, the learners and the addresses, each as a list
    /// with a one-byte count.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        for ids in [&self.voters, &self.learners] {
            out.push(ids.len() as u8);
            for id in ids {
                out.extend_from_slice(&id.to_be_bytes());
            }
        }

        out.push(self.addresses.len() as u8);
        for (id, address) in &self.addresses {
            out.extend_from_slice(&id.to_be_bytes());
            put_text(out, address);
        }
    }

    /// Decodes a membership that [`Self::put`] has written. Returns `None` if it is malformed.
    pub(super) fn take(reader: &mut RaftFieldReader<'_>) -> Option<Self> {
        let mut conf = Self::default();

        // The ids of the voters and of the learners must each be strictly ascending, and no member
        // may be in both lists.
        for ids in [&mut conf.voters, &mut conf.learners] {
            for _ in 0..reader.count()? {
                let id = reader.u64()?;
                if id == 0 || ids.last().is_some_and(|&last| last >= id) {
                    return None;
                }
                ids.push(id);
            }
        }
        if conf.learners.iter().any(|l| conf.voters.contains(l)) {
            return None;
        }

        for _ in 0..reader.count()? {
            let id = reader.u64()?;
            conf.addresses.insert(id, reader.text()?);
        }
        Some(conf)
    }
}

/// The Raft state that a member must keep across restarts, in addition to its log. A change to this
/// state is saved before the member sends any message that depends on the change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HardState {
    /// The newest term that the member knows.
    pub term: u64,
    /// The candidate for which this member voted in `term`, or 0 if it has not voted.
    pub vote: u64,
    /// An index that is committed and applied. `memberships_by_start_index` includes every
    /// membership change up to this index.
    pub commit: u64,
    /// Whether the member may have lost data. This state decides whether the member is allowed to
    /// vote and to acknowledge entries.
    pub data_loss_state: RaftMemberDataLossState,
    /// The member's incarnation: the number of its current session, which lasts from a start to the
    /// next stop. The number grows with each start, so that other members can recognize stale
    /// messages from an earlier session.
    pub incarnation: u64,
    /// The group's configurations, each with the log index at which it takes effect. They are
    /// sorted by that index. The first configuration is in force at the beginning of the log.
    pub memberships_by_start_index: Vec<(u64, Membership)>,
}

const STATE_MAGIC: u32 = 0x5243_4453;
const STATE_VERSION: u8 = 1;

impl HardState {
    /// The configuration in force at `index`.
    pub fn conf_at(&self, index: u64) -> Option<&Membership> {
        let started_count = self
            .memberships_by_start_index
            .partition_point(|(start_index, _)| *start_index <= index);
        Some(&self.memberships_by_start_index[started_count.checked_sub(1)?].1)
    }

    /// The newest configuration, and the index from which it is in force.
    pub fn conf(&self) -> Option<&(u64, Membership)> {
        self.memberships_by_start_index.last()
    }

    /// Encodes the state as `magic(4) version(1) data_loss_state(1) term(8) vote(8) commit(8)
    /// incarnation(8) count(4) (start_index(8) membership)* crc32(4)`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        out.extend_from_slice(&STATE_MAGIC.to_be_bytes());
        out.extend_from_slice(&[STATE_VERSION, self.data_loss_state as u8]);
        for field in [self.term, self.vote, self.commit, self.incarnation] {
            out.extend_from_slice(&field.to_be_bytes());
        }

        out.extend_from_slice(&(self.memberships_by_start_index.len() as u32).to_be_bytes());
        for (start_index, membership) in &self.memberships_by_start_index {
            out.extend_from_slice(&start_index.to_be_bytes());
            membership.put(&mut out);
        }

        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_be_bytes());
        out
    }

    /// Decodes the state. Returns `None` for anything that [`HardState::encode`] does not write,
    /// such as a corrupted file.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        // The last 4 bytes are the CRC of everything before them.
        let (body, crc) = bytes.split_at_checked(bytes.len().checked_sub(4)?)?;
        if crc32fast::hash(body).to_be_bytes() != crc {
            return None;
        }

        let mut reader = RaftFieldReader(body);
        if reader.u32()? != STATE_MAGIC || reader.u8()? != STATE_VERSION {
            return None;
        }

        let data_loss_state = match reader.u8()? {
            0 => RaftMemberDataLossState::Recovered,
            1 => RaftMemberDataLossState::LostTail,
            2 => RaftMemberDataLossState::Empty,
            _ => return None,
        };
        let term = reader.u64()?;
        let vote = reader.u64()?;
        let commit = reader.u64()?;
        let incarnation = reader.u64()?;

        // The memberships follow, each with the log index at which it takes effect (its *start
        // index*). There must be at least one membership, and the start indices must be strictly
        // ascending.
        let membership_count = reader.u32()? as usize;
        if membership_count == 0 || membership_count > MAX_CONFS {
            return None;
        }
        let mut memberships: Vec<(u64, Membership)> = Vec::new();
        for _ in 0..membership_count {
            let start_index = reader.u64()?;
            let is_out_of_order = memberships
                .last()
                .is_some_and(|(previous_start_index, _)| *previous_start_index >= start_index);
            if is_out_of_order {
                return None;
            }
            memberships.push((start_index, Membership::take(&mut reader)?));
        }

        // Trailing bytes make the state invalid.
        reader.0.is_empty().then_some(Self {
            term,
            vote,
            commit,
            data_loss_state,
            incarnation,
            memberships_by_start_index: memberships,
        })
    }
}

/// Reads big-endian fields from the front of a slice. Each method returns `None` if too few bytes
/// remain.
pub(super) struct RaftFieldReader<'a>(pub(super) &'a [u8]);

impl<'a> RaftFieldReader<'a> {
    pub(super) fn bytes(&mut self, n: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(n)?;
        self.0 = rest;
        Some(head)
    }

    pub(super) fn u8(&mut self) -> Option<u8> {
        self.bytes(1).map(|b| b[0])
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.bytes(4)?.try_into().ok().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.bytes(8)?.try_into().ok().map(u64::from_be_bytes)
    }

    fn count(&mut self) -> Option<usize> {
        self.u8().map(usize::from).filter(|&n| n <= MAX_MEMBERS)
    }

    fn text(&mut self) -> Option<String> {
        let len = u16::from_be_bytes(self.bytes(2)?.try_into().ok()?) as usize;
        if len > MAX_ADDRESS {
            return None;
        }
        String::from_utf8(self.bytes(len)?.to_vec()).ok()
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    debug_assert!(text.len() <= MAX_ADDRESS);
    out.extend_from_slice(&(text.len() as u16).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> HardState {
        let conf = Membership::of_voters([(1, "a:1".into()), (2, "b:2".into()), (3, "c:3".into())]);
        let next = conf.after(&RaftMembershipChange::AddLearner {
            id: 4,
            address: "d:4".into(),
        });
        HardState {
            term: 7,
            vote: 2,
            commit: 99,
            data_loss_state: RaftMemberDataLossState::LostTail,
            incarnation: 12,
            memberships_by_start_index: vec![(0, conf), (40, next)],
        }
    }

    #[test]
    fn the_hard_state_round_trips_and_any_corrupted_byte_is_detected() {
        let bytes = state().encode();
        assert_eq!(HardState::decode(&bytes), Some(state()));
        for i in 0..bytes.len() {
            assert_eq!(HardState::decode(&bytes[..i]), None);
            let mut bad = bytes.clone();
            bad[i] ^= 1;
            assert_eq!(HardState::decode(&bad), None, "byte {i}");
        }
    }

    #[test]
    fn the_configuration_of_an_index_is_the_last_one_before_it() {
        let state = state();
        assert!(!state.conf_at(39).unwrap().contains(4));
        assert!(state.conf_at(40).unwrap().contains(4));
        let promoted = state
            .conf()
            .unwrap()
            .1
            .after(&RaftMembershipChange::Promote { id: 4 });
        assert_eq!((promoted.voters.len(), promoted.learners.len()), (4, 0));
        let removed = promoted.after(&RaftMembershipChange::Remove { id: 1 });
        assert_eq!(removed.voters, [2, 3, 4]);
        assert!(!removed.addresses.contains_key(&1));
    }

    #[test]
    fn membership_changes_round_trip_and_malformed_ones_are_rejected() {
        for change in [
            RaftMembershipChange::AddLearner {
                id: 4,
                address: "d:4".into(),
            },
            RaftMembershipChange::Promote { id: 4 },
            RaftMembershipChange::Remove { id: 1 },
        ] {
            let bytes = change.encode();
            assert_eq!(RaftMembershipChange::decode(&bytes), Some(change));
            assert_eq!(
                RaftMembershipChange::decode(&bytes[..bytes.len() - 1]),
                None
            );
            assert_eq!(
                RaftMembershipChange::decode(&[&bytes[..], &[0]].concat()),
                None
            );
        }

        assert_eq!(
            RaftMembershipChange::decode(&[9, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0]),
            None
        );
    }
}

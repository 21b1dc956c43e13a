//! The gate between the send path and the Raft group. It decides whether a frame may be appended
//! now, and assigns the frame its index.

use parking_lot::Mutex;

use super::entry::{RaftEntryDescriptor, RaftEntryKind};

/// Why the gate refuses to assign a Raft index to a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftProposalRejection {
    /// This member is not the leader, or it does not accept frames yet.
    NotLeader,
    /// The gate is closed for a moment, while the membership changes or the leadership is
    /// transferred.
    Paused,
    /// The uncommitted part of the log exceeds its size limit.
    Full,
}

/// The term and index that the gate has assigned to a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedRaftIndex {
    /// The leader's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
    /// Whether the caller must wake the Raft group's thread. This is true if no earlier frame was
    /// waiting for that thread. If an earlier frame was waiting, the caller that added it has
    /// already woken the thread.
    pub must_wake_raft_thread: bool,
}

/// Assigns indices to frames in log order, and hands the frames to the group's thread.
///
/// [`RaftProposalGate::stamp`] is called under the store's append lock, so frames get
/// indices in the order of their positions. The group's thread never waits for the append lock
/// while it holds the lock of the gate.
#[derive(Debug)]
pub struct RaftProposalGate {
    state: Mutex<GateState>,
    max_uncommitted_bytes: u64,
}

#[derive(Debug)]
struct GateState {
    closed_reason: Option<RaftProposalRejection>,
    term: u64,
    next_index: u64,
    committed_phy_offset: u64,
    entries_for_raft_thread: Vec<RaftEntryDescriptor>,
}

impl RaftProposalGate {
    /// Creates a closed gate. `max_uncommitted` limits the bytes that are appended but not yet
    /// committed. The last accepted frame may exceed this limit.
    pub fn new(max_uncommitted: u64) -> Self {
        Self {
            state: Mutex::new(GateState {
                closed_reason: Some(RaftProposalRejection::NotLeader),
                term: 0,
                next_index: 0,
                committed_phy_offset: 0,
                entries_for_raft_thread: Vec::new(),
            }),
            max_uncommitted_bytes: max_uncommitted,
        }
    }

    /// Assigns the next index to a frame of `len` bytes that will start at `position`. The caller
    /// must hold the append lock. Once this call has succeeded, the caller must append the frame at
    /// that position, and that append must not fail.
    pub fn stamp(
        &self,
        kind: RaftEntryKind,
        position: u64,
        len: u32,
    ) -> Result<AssignedRaftIndex, RaftProposalRejection> {
        self.stamp_if(|_, _| true, kind, position, len)
    }

    /// Like [`RaftProposalGate::stamp`], for a log that numbers its entries itself.
    /// Succeeds only if the frame would get exactly this term and index.
    pub fn register_frame_as(
        &self,
        term: u64,
        index: u64,
        kind: RaftEntryKind,
        position: u64,
        len: u32,
    ) -> Result<AssignedRaftIndex, RaftProposalRejection> {
        self.stamp_if(|t, i| (t, i) == (term, index), kind, position, len)
    }

    /// Assigns the next Raft index to a *frame*, which is one Raft entry in the log, and queues the
    /// frame for the Raft thread. The frame has `len` bytes and starts at `phy_offset`.
    ///
    /// Rejects the frame in three cases:
    /// - This gate is closed, which means that this member may not propose entries now.
    /// - `is_expected` returns `false` for the term and index that the frame would get.
    /// - Too many bytes before the frame are uncommitted.
    fn stamp_if(
        &self,
        is_expected: impl FnOnce(u64, u64) -> bool,
        kind: RaftEntryKind,
        phy_offset: u64,
        len: u32,
    ) -> Result<AssignedRaftIndex, RaftProposalRejection> {
        let mut state = self.state.lock();
        if let Some(rejection) = state.closed_reason {
            return Err(rejection);
        }
        if !is_expected(state.term, state.next_index) {
            return Err(RaftProposalRejection::NotLeader);
        }
        let uncommitted_bytes = phy_offset.saturating_sub(state.committed_phy_offset);
        if uncommitted_bytes > self.max_uncommitted_bytes {
            return Err(RaftProposalRejection::Full);
        }

        let term = state.term;
        let index = state.next_index;
        state.next_index += 1;

        // If other frames are queued, the Raft thread has already been woken for them.
        let must_wake_raft_thread = state.entries_for_raft_thread.is_empty();
        state.entries_for_raft_thread.push(RaftEntryDescriptor {
            index,
            term,
            phy_offset,
            frame_len: len,
            kind,
        });

        Ok(AssignedRaftIndex {
            term,
            index,
            must_wake_raft_thread,
        })
    }

    /// Checks whether the gate is open, so that a send request can be rejected early, outside the
    /// append lock.
    pub fn check(&self) -> Result<(), RaftProposalRejection> {
        self.state.lock().closed_reason.map_or(Ok(()), Err)
    }

    /// Whether frames are waiting for the group's thread.
    pub fn is_waiting(&self) -> bool {
        !self.state.lock().entries_for_raft_thread.is_empty()
    }

    /// Opens the gate for `term`. The next frame gets the index `next_index`.
    pub fn open(&self, term: u64, next_index: u64) {
        let mut state = self.state.lock();
        debug_assert!(
            state.entries_for_raft_thread.is_empty(),
            "frames of an earlier opening were not taken"
        );
        state.closed_reason = None;
        state.term = term;
        state.next_index = next_index;
    }

    /// Closes the gate, so that further frames are rejected with `rejection`. `take` still returns
    /// the frames that already have an index.
    pub fn close(&self, rejection: RaftProposalRejection) {
        self.state.lock().closed_reason = Some(rejection);
    }

    /// Moves the frames that have been assigned an index to `into`, in order. `into` must be empty,
    /// because the gate reuses its allocation for later frames.
    pub fn take(&self, into: &mut Vec<RaftEntryDescriptor>) {
        debug_assert!(into.is_empty());
        std::mem::swap(&mut self.state.lock().entries_for_raft_thread, into);
    }

    /// Notes that the log is committed up to this position.
    pub fn committed(&self, position: u64) {
        self.state.lock().committed_phy_offset = position;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_get_indices_in_order_while_it_is_open() {
        let gate = RaftProposalGate::new(1000);
        assert_eq!(
            gate.stamp(RaftEntryKind::Records, 0, 10),
            Err(RaftProposalRejection::NotLeader)
        );

        gate.open(3, 8);
        let first = gate.stamp(RaftEntryKind::Records, 48, 100).unwrap();
        assert_eq!(
            (first.term, first.index, first.must_wake_raft_thread),
            (3, 8, true)
        );
        assert!(
            !gate
                .stamp(RaftEntryKind::Records, 148, 100)
                .unwrap()
                .must_wake_raft_thread
        );

        gate.close(RaftProposalRejection::Paused);
        assert_eq!(
            gate.stamp(RaftEntryKind::Records, 248, 100),
            Err(RaftProposalRejection::Paused)
        );

        let mut frames = Vec::new();
        gate.take(&mut frames);
        assert_eq!(frames.iter().map(|d| d.index).collect::<Vec<_>>(), [8, 9]);
        assert!(!gate.is_waiting());
    }

    #[test]
    fn uncommitted_bytes_are_bounded() {
        let gate = RaftProposalGate::new(1000);
        gate.open(1, 2);
        assert!(gate.stamp(RaftEntryKind::Records, 1000, 500).is_ok());
        assert_eq!(
            gate.stamp(RaftEntryKind::Records, 1500, 1),
            Err(RaftProposalRejection::Full)
        );
        gate.committed(1000);
        assert!(gate.stamp(RaftEntryKind::Records, 1500, 1).is_ok());
    }
}

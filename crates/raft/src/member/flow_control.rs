//! Limits what a leader reads and sends for a member that is behind. The thread that reads those
//! entries also commits new ones and sends the heartbeats, so all senders wait meanwhile.

use raft::eraftpb::Message;

use super::{APPEND_BYTES, MAX_INFLIGHT, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryLog};

/// The most messages in flight to a follower that is so far behind that each of them is full.
pub const MAX_INFLIGHT_CATCHING_UP: usize = 8;

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Hands a follower's response to a heartbeat to the library, unless there was one since the
    /// last heartbeat.
    ///
    /// The library takes each response as a sign that its last entries were lost, and sends them
    /// again. A member that was frozen answers all heartbeats of that time at once.
    pub(super) fn step_heartbeat_response(&mut self, m: Message) -> Result<(), RaftMemberError> {
        let from = m.from;
        if !self.peers_owing_heartbeat_response.remove(&from) {
            return Ok(());
        }
        // One more message must fit, because those in flight may all be lost.
        self.raw_node
            .raft
            .adjust_max_inflight_msgs(from, MAX_INFLIGHT);
        self.step_raft(m)?;
        self.limit_inflight(from);
        Ok(())
    }

    /// Sets how many messages may be in flight to a follower. The library counts messages, not
    /// bytes, and fills the whole window at once.
    pub(super) fn limit_inflight(&mut self, to: u64) {
        let Some(next) = self.raw_node.raft.prs().get(to).map(|p| p.next_idx) else {
            return;
        };
        let log = self.log();
        let last = log.last_index();
        let unsent = || {
            let first = log.entry(next)?;
            let last = log.entry(last)?;
            Some(last.end().saturating_sub(first.phy_offset))
        };
        let most = if next <= last && unsent().is_none_or(|bytes| bytes > APPEND_BYTES) {
            MAX_INFLIGHT_CATCHING_UP
        } else {
            MAX_INFLIGHT
        };
        self.raw_node.raft.adjust_max_inflight_msgs(to, most);
    }
}

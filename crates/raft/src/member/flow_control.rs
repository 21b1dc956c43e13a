//! Limits how many log entries a leader reads and sends for a lagging member. The thread that reads
//! these entries also commits new entries and sends the heartbeats. So all producers have to wait
//! while that thread is reading.

use raft::eraftpb::Message;

use super::{APPEND_BYTES, MAX_INFLIGHT, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryLog};

/// The maximum number of append messages in flight to a follower that is catching up. A follower is
/// catching up if it lags so far behind that every append message has the maximum size.
pub const MAX_INFLIGHT_CATCHING_UP: usize = 8;

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Passes a follower's heartbeat response to the Raft library, unless the follower has already
    /// responded since the last heartbeat.
    ///
    /// The library takes each response as a sign that the entries it last sent were lost, and
    /// resends them. A follower that was frozen may have missed many heartbeats. When it resumes,
    /// it responds to all of them at once. Passing on all these responses would cause a burst of
    /// resends.
    pub(super) fn step_heartbeat_response(
        &mut self,
        response: Message,
    ) -> Result<(), RaftMemberError> {
        let from = response.from;
        if !self.peers_owing_heartbeat_response.remove(&from) {
            return Ok(());
        }

        // The messages in flight may all have been lost, so the library must be able to send one
        // more message even if the follower's in-flight limit is reached. Raise the limit while the
        // library handles this response.
        self.raw_node
            .raft
            .adjust_max_inflight_msgs(from, MAX_INFLIGHT);
        self.step_raft(response)?;
        self.limit_inflight(from);
        Ok(())
    }

    /// Sets how many append messages may be in flight to a follower.
    ///
    /// The Raft library limits the number of messages in flight, not their bytes, and sends as many
    /// messages at once as the limit allows. So a follower that lags by more than one full message
    /// gets a low limit. This bounds how much of the log the leader reads at once.
    pub(super) fn limit_inflight(&mut self, follower_id: u64) {
        let Some(next_index) = self
            .raw_node
            .raft
            .prs()
            .get(follower_id)
            .map(|progress| progress.next_idx)
        else {
            return;
        };

        let log = self.log();
        let last_index = log.last_index();
        let unsent_bytes = || {
            let first_entry = log.entry(next_index)?;
            let last_entry = log.entry(last_index)?;
            Some(last_entry.end().saturating_sub(first_entry.phy_offset))
        };

        // The follower is catching up if more than one full message is unsent. If the unsent entries
        // cannot be read, assume the same.
        let has_unsent_entries = next_index <= last_index;
        let is_catching_up =
            has_unsent_entries && unsent_bytes().unwrap_or(u64::MAX) > APPEND_BYTES;

        let max_inflight = if is_catching_up {
            MAX_INFLIGHT_CATCHING_UP
        } else {
            MAX_INFLIGHT
        };
        self.raw_node
            .raft
            .adjust_max_inflight_msgs(follower_id, max_inflight);
    }
}

//! Decides whether a member may lead now. A member must not lead while its log is full, while its
//! disk is stalled, or when it is about to stop.

use std::time::Duration;

use super::{RaftMember, RaftMemberError, ticks_in};
use crate::entry::{HardStateStore, RaftEntryLog};

/// After its log was full, a member may lead again only when the log has had free space for this
/// many ticks (2 s).
const FREE_SPACE_TICKS: u64 = 100;
/// A member whose log is full delays its campaign by this many ticks (3 s) after its election
/// timeout. The delay lets a member with free space win the election. If all logs are full, one
/// member still becomes the leader after the delay, so that consumers can read.
const DISK_FULL_DELAY_TICKS: usize = 150;

/// Returns the time without progress after which a disk is considered stalled: 3 s by default. A
/// disk that is merely slow finishes a round of writes within this time.
pub fn stall_timeout(election_timeout: Duration) -> Duration {
    election_timeout * 3 / 2
}

/// Why a member must not lead now, even if its log is up to date. Every Raft message tells its
/// receiver whether the sender is ineligible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaderIneligibility {
    /// The member is about to stop. This reason does not go away.
    #[error("it is about to stop")]
    Retired,
    /// The log has recently had no room for entries, usually because the disk is full.
    #[error("its log has no room")]
    NoRoom,
    /// Entries are waiting to be persisted, but no entry has been persisted within
    /// [`stall_timeout`].
    #[error("its disk does not answer")]
    Stalled,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Prepares this member to stop. It becomes ineligible to lead, and transfers the leadership if
    /// it is the leader.
    pub fn retire(&mut self) -> Result<(), RaftMemberError> {
        self.is_stopping = true;
        self.track_eligibility();
        self.run_follow_ups()
    }

    /// Tells the member whether its log has space for new entries. Call this on every tick.
    pub fn set_has_space(&mut self, has_room: bool) {
        if !has_room {
            self.log_full_until_tick = self.ticks_since_start + FREE_SPACE_TICKS;
        }
        self.track_eligibility();
    }

    /// Returns the reason why this member must not lead now, or `None` if it may lead.
    pub fn ineligibility(&self) -> Option<LeaderIneligibility> {
        if self.is_stopping {
            Some(LeaderIneligibility::Retired)
        } else if self.ticks_since_start < self.log_full_until_tick {
            Some(LeaderIneligibility::NoRoom)
        } else if self.ticks_since_start
            >= self.last_persist_progress_tick + ticks_in(stall_timeout(self.election_timeout))
        {
            Some(LeaderIneligibility::Stalled)
        } else {
            None
        }
    }

    /// Whether the voter `id` could take over the leadership, as far as this member knows.
    pub(super) fn may_lead(&self, id: u64) -> bool {
        self.is_active(id)
            && !self.recovering_peers.contains(&id)
            && !self.peers_ineligible_to_lead.contains(&id)
    }

    /// Records whether the disk has made progress, so that a stall can be detected.
    pub(super) fn track_persistence(&mut self) {
        let persisted_index = self.log().persisted();
        let last_index = self.log().last_index();
        if persisted_index >= last_index || persisted_index != self.last_persisted_index {
            self.last_persisted_index = persisted_index;
            self.last_persist_progress_tick = self.ticks_since_start;
        }
        self.track_eligibility();
    }

    /// Records whether this member has become ineligible to lead, or eligible again. If the member
    /// has become ineligible, this makes a leadership transfer due immediately.
    fn track_eligibility(&mut self) {
        match (self.ineligibility(), self.ineligible_to_lead_since_tick) {
            (Some(_), None) => {
                self.ineligible_to_lead_since_tick = Some(self.ticks_since_start);
                self.next_leader_transfer_tick = self.ticks_since_start;
            }
            (None, Some(_)) => self.ineligible_to_lead_since_tick = None,
            _ => {}
        }
    }

    /// Whether this member must not campaign even if its election timeout has expired.
    pub(super) fn must_not_campaign(&self) -> bool {
        let raft = &self.raw_node.raft;
        // A member campaigns only when its whole log is persisted.
        if raft.raft_log.persisted < raft.raft_log.last_index() {
            return true;
        }

        match self.ineligibility() {
            None => false,
            Some(LeaderIneligibility::NoRoom) => {
                raft.election_elapsed + 1
                    < self.random_election_timeout_ticks + DISK_FULL_DELAY_TICKS
            }
            Some(LeaderIneligibility::Retired | LeaderIneligibility::Stalled) => true,
        }
    }

    /// Makes this leader step down if it has been ineligible for a whole election timeout without
    /// transferring the leadership. As an exception, the leader stays in office if the other
    /// eligible voters cannot form a majority.
    pub(super) fn step_down_if_ineligible(&mut self) -> Result<(), RaftMemberError> {
        let (Some(_), Some(ineligible_since_tick)) =
            (self.leadership, self.ineligible_to_lead_since_tick)
        else {
            return Ok(());
        };

        let voters = &self.conf().voters;
        let eligible_count = voters
            .iter()
            .filter(|&&id| id != self.id && self.may_lead(id))
            .count();
        let can_others_elect = eligible_count >= raft::majority(voters.len());
        let is_overdue = self.ticks_since_start >= ineligible_since_tick + self.election_ticks();
        if !can_others_elect || !is_overdue {
            return Ok(());
        }

        let term = self.raw_node.raft.term;
        self.raw_node.raft.become_follower(term, raft::INVALID_ID);
        self.process_ready(None)
    }
}

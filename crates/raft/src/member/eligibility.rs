//! Whether a member may lead now. It must not while its log is full, while its disk hangs, or when
//! it is about to stop.

use std::time::Duration;

use super::{RaftMember, RaftMemberError, ticks_in};
use crate::entry::{HardStateStore, RaftEntryLog};

/// A log must have had room for this many ticks before its member may lead again: 2 s.
const FREE_SPACE_TICKS: u64 = 100;
/// A member whose log is full waits this many ticks beyond its election time-out, so that a member
/// with room is elected if there is one: 3 s. If the logs of all members are too full to take
/// sends, one of them leads all the same, so that consumers can read. A member that could not
/// persist its whole log does not campaign.
const DISK_FULL_DELAY_TICKS: usize = 150;

/// After this time without progress a disk counts as hanging: 3 s by default. A slow disk finishes
/// one round of writes sooner.
pub fn stall_timeout(election_timeout: Duration) -> Duration {
    election_timeout * 3 / 2
}

/// Why a member must not lead now, whatever its log holds. It reports this to the others with every
/// message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaderIneligibility {
    /// The member is about to stop. This reason does not go away.
    #[error("it is about to stop")]
    Retired,
    /// The log refused entries a short time ago, mostly because the disk is full.
    #[error("its log has no room")]
    NoRoom,
    /// There are entries to persist, and none was persisted for [`stall_timeout`].
    #[error("its disk does not answer")]
    Stalled,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Prepares the stop of this member: it does not lead from now on, and transfers the leadership
    /// if it has it.
    pub fn retire(&mut self) -> Result<(), RaftMemberError> {
        self.is_stopping = true;
        self.note_fitness();
        self.follow_up()
    }

    /// Reports whether the log has room. The caller does this with every tick.
    pub fn set_has_space(&mut self, room: bool) {
        if !room {
            self.log_full_until_tick = self.ticks_since_start + FREE_SPACE_TICKS;
        }
        self.note_fitness();
    }

    /// Why this member must not lead now.
    pub fn ineligibility(&self) -> Option<LeaderIneligibility> {
        if self.is_stopping {
            Some(LeaderIneligibility::Retired)
        } else if self.ticks_since_start < self.log_full_until_tick {
            Some(LeaderIneligibility::NoRoom)
        } else if self.ticks_since_start
            >= self.last_persisted_index_and_tick.1 + ticks_in(stall_timeout(self.election_timeout))
        {
            Some(LeaderIneligibility::Stalled)
        } else {
            None
        }
    }

    /// Whether another voter could take over, as far as this member knows.
    pub(super) fn may_lead(&self, id: u64) -> bool {
        self.active(id)
            && !self.recovering_peers.contains(&id)
            && !self.peers_ineligible_to_lead.contains(&id)
    }

    pub(super) fn watch_progress(&mut self) {
        let persisted = self.log().persisted();
        let last = self.log().last_index();
        if persisted >= last || persisted != self.last_persisted_index_and_tick.0 {
            self.last_persisted_index_and_tick = (persisted, self.ticks_since_start);
        }
        self.note_fitness();
    }

    fn note_fitness(&mut self) {
        match (self.ineligibility(), self.ineligible_to_lead_since_tick) {
            (Some(_), None) => {
                self.ineligible_to_lead_since_tick = Some(self.ticks_since_start);
                self.next_leader_transfer_tick = self.ticks_since_start;
            }
            (None, Some(_)) => self.ineligible_to_lead_since_tick = None,
            _ => {}
        }
    }

    /// Whether this member does not campaign although its election time-out has passed.
    pub(super) fn is_held_back(&self) -> bool {
        let raft = &self.raw_node.raft;
        // A member campaigns only when its whole log is persisted.
        raft.raft_log.persisted < raft.raft_log.last_index()
            || match self.ineligibility() {
                None => false,
                Some(LeaderIneligibility::NoRoom) => {
                    raft.election_elapsed + 1
                        < self.random_election_timeout_ticks + DISK_FULL_DELAY_TICKS
                }
                Some(LeaderIneligibility::Retired | LeaderIneligibility::Stalled) => true,
            }
    }

    /// Lets a leader step down that must not lead and could not transfer the leadership within an
    /// election time-out, if enough other members can elect one of themselves.
    pub(super) fn step_down_if_ineligible(&mut self) -> Result<(), RaftMemberError> {
        let Some((_, since)) = self
            .leader_term_and_first_index
            .zip(self.ineligible_to_lead_since_tick)
        else {
            return Ok(());
        };
        let voters = &self.conf().voters;
        let able = voters
            .iter()
            .filter(|&&id| id != self.id && self.may_lead(id));
        if able.count() < raft::majority(voters.len())
            || self.ticks_since_start < since + self.election_ticks()
        {
            return Ok(());
        }
        let term = self.raw_node.raft.term;
        self.raw_node.raft.become_follower(term, raft::INVALID_ID);
        self.advance(None)
    }
}

//! The state that a new master keeps to force consumers to rebalance. A consumer must rebalance if
//! its pull requests were lost together with the previous master.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use runtime::sync::Mutex;
use tokio::time::Instant;

/// Tracks which groups pull, and which groups are being forced to give up their queues.
#[derive(Debug, Default)]
pub struct ForcedRebalanceTable {
    is_tracking_pulls: AtomicBool,
    pulling_groups: Mutex<HashSet<Box<str>>>,
    /// The consumer groups whose members are being forced to give up their queues. The value is the
    /// time at which a member first requested the member list, or `None` if no member has done so
    /// yet.
    revocation_start_by_group: Mutex<HashMap<Box<str>, Option<Instant>>>,
}

impl ForcedRebalanceTable {
    /// Starts recording which groups pull.
    pub fn start_recording_pulls(&self) {
        self.pulling_groups.lock().clear();
        self.is_tracking_pulls.store(true, Ordering::Relaxed);
    }

    /// Records that `group` has pulled, if `start_recording_pulls` is in effect. Call this only for
    /// an existing group, because the set of recorded names has no size limit.
    #[inline]
    pub fn note_pull(&self, group: &str) {
        if self.is_tracking_pulls.load(Ordering::Relaxed) {
            self.pulling_groups.lock().insert(group.into());
        }
    }

    /// Stops the recording that [`Self::start_recording_pulls`] started, and returns the groups that have
    /// pulled.
    pub fn take_pulling_groups(&self) -> HashSet<Box<str>> {
        self.is_tracking_pulls.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.pulling_groups.lock())
    }

    /// Starts hiding the members of `group` from its member list, so that they give up their
    /// queues.
    pub fn start_hiding_members(&self, group: &str) {
        self.revocation_start_by_group
            .lock()
            .insert(group.into(), None);
    }

    /// Whether the members of `group` are being hidden from the group's member list, so that they
    /// give up their queues. Call this function whenever a client requests the member list, because
    /// the function also records the time of the first such request.
    pub fn hides_members(&self, group: &str, now: Instant) -> bool {
        let mut revocations = self.revocation_start_by_group.lock();
        let Some(first_empty_list_at) = revocations.get_mut(group) else {
            return false;
        };
        first_empty_list_at.get_or_insert(now);
        true
    }

    /// When a client was first given an empty member list for this group; see
    /// [`Self::hides_members`].
    pub fn first_empty_list_at(&self, group: &str) -> Option<Instant> {
        *self.revocation_start_by_group.lock().get(group)?
    }

    /// Undoes [`Self::start_hiding_members`], so that the members of `group` are listed again.
    pub fn stop_hiding_members(&self, group: &str) {
        self.revocation_start_by_group.lock().remove(group);
    }
}

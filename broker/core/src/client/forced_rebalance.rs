//! The state that a new master keeps to force consumers to rebalance. A consumer needs this if its
//! pull requests were lost together with the previous master.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use runtime::sync::Mutex;
use tokio::time::Instant;

/// Tracks which groups pull, and which groups are being forced to give up their queues.
#[derive(Debug, Default)]
pub struct ForcedRebalanceTable {
    is_tracking_pulls: AtomicBool,
    pulling_groups: Mutex<HashSet<Box<str>>>,
    /// The groups whose queues are being revoked, each with the time at which a member first
    /// requested the member list.
    revocation_start_by_group: Mutex<HashMap<Box<str>, Option<Instant>>>,
}

impl ForcedRebalanceTable {
    /// Starts recording which groups pull.
    pub fn watch_pulls(&self) {
        self.pulling_groups.lock().clear();
        self.is_tracking_pulls.store(true, Ordering::Relaxed);
    }

    /// Records a pull by `group`, if pulls are being watched. The group must exist.
    #[inline]
    pub fn note_pull(&self, group: &str) {
        if self.is_tracking_pulls.load(Ordering::Relaxed) {
            self.pulling_groups.lock().insert(group.into());
        }
    }

    /// Stops the recording that [`Self::watch_pulls`] started, and returns the groups that have
    /// pulled.
    pub fn take_pulling(&self) -> HashSet<Box<str>> {
        self.is_tracking_pulls.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.pulling_groups.lock())
    }

    /// Starts hiding the members of `group` from its member list, so that they give up their
    /// queues.
    pub fn revoke(&self, group: &str) {
        self.revocation_start_by_group
            .lock()
            .insert(group.into(), None);
    }

    /// Whether the members of `group` are being hidden from its member list, so that they give up
    /// their queues. Call this for each request for the member list, because it also records the
    /// time of the first such request.
    pub fn hides_members(&self, group: &str, now: Instant) -> bool {
        let mut revocations = self.revocation_start_by_group.lock();
        let Some(hidden_since) = revocations.get_mut(group) else {
            return false;
        };
        hidden_since.get_or_insert(now);
        true
    }

    /// When [`Self::hides_members`] was first true for this group.
    pub fn hidden_since(&self, group: &str) -> Option<Instant> {
        *self.revocation_start_by_group.lock().get(group)?
    }

    /// Undoes [`Self::revoke`], so that the members of `group` are listed again.
    pub fn restore(&self, group: &str) {
        self.revocation_start_by_group.lock().remove(group);
    }
}

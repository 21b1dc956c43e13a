//! What a new master knows about consumers whose pulls were lost with its predecessor.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use runtime::sync::Mutex;
use tokio::time::Instant;

/// Which groups pull, and which are made to give up their queues.
#[derive(Debug, Default)]
pub struct ForcedRebalanceTable {
    is_tracking_pulls: AtomicBool,
    pulling_groups: Mutex<HashSet<Box<str>>>,
    /// Each with the time at which a member first asked for the members.
    revocation_start_by_group: Mutex<HashMap<Box<str>, Option<Instant>>>,
}

impl ForcedRebalanceTable {
    /// Begins to note the groups that pull.
    pub fn watch_pulls(&self) {
        self.pulling_groups.lock().clear();
        self.is_tracking_pulls.store(true, Ordering::Relaxed);
    }

    /// Notes a pull of a group that exists.
    #[inline]
    pub fn note_pull(&self, group: &str) {
        if self.is_tracking_pulls.load(Ordering::Relaxed) {
            self.pulling_groups.lock().insert(group.into());
        }
    }

    /// Ends [`Self::watch_pulls`], and returns the groups.
    pub fn take_pulling(&self) -> HashSet<Box<str>> {
        self.is_tracking_pulls.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.pulling_groups.lock())
    }

    /// From now on the members of this group are told that they are none.
    pub fn revoke(&self, group: &str) {
        self.revocation_start_by_group
            .lock()
            .insert(group.into(), None);
    }

    /// Whether a client that asks for the members of this group must not find itself among them.
    pub fn hides_members(&self, group: &str, now: Instant) -> bool {
        let mut revoked = self.revocation_start_by_group.lock();
        let asked = revoked.get_mut(group);
        asked.map(|first| first.get_or_insert(now)).is_some()
    }

    /// When [`Self::hides_members`] was first true for this group.
    pub fn hidden_since(&self, group: &str) -> Option<Instant> {
        *self.revocation_start_by_group.lock().get(group)?
    }

    /// Ends [`Self::revoke`].
    pub fn restore(&self, group: &str) {
        self.revocation_start_by_group.lock().remove(group);
    }
}

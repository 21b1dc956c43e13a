//! Counts the waiting polls, in total and for each user.

use std::sync::Arc;

use foldhash::HashMap;

use crate::fair_share::user_share;

/// Hands out a limited number of slots for polls. Each slot holds a reference to the counters that
/// it counts in, so a counter is the number of its references, and needs no lock when a poll ends.
#[derive(Debug, Default)]
pub(super) struct PollSlots {
    total: Arc<()>,
    by_user: HashMap<Arc<str>, Arc<()>>,
}

/// Counts a poll until this value is dropped.
#[derive(Debug)]
pub(super) struct PollSlot {
    _total: Arc<()>,
    _user: Option<Arc<()>>,
}

fn slot_count(counter: &Arc<()>) -> usize {
    Arc::strong_count(counter) - 1
}

impl PollSlots {
    /// Takes a slot. Returns `None` if `limit` slots are taken, or if `user` has its share of them.
    /// Only the limit applies to a poll without a user.
    pub(super) fn take(&mut self, user: Option<&Arc<str>>, limit: usize) -> Option<PollSlot> {
        let total_count = slot_count(&self.total);
        if total_count >= limit {
            return None;
        }

        let user_counter = match user {
            Some(user) => Some(self.take_share(user, total_count, limit)?),
            None => None,
        };
        Some(PollSlot {
            _total: Arc::clone(&self.total),
            _user: user_counter,
        })
    }

    fn take_share(&mut self, user: &Arc<str>, total_count: usize, limit: usize) -> Option<Arc<()>> {
        if let Some(counter) = self.by_user.get(user) {
            let own_count = slot_count(counter);
            let share = user_share(limit, total_count.saturating_sub(own_count));
            return (own_count < share).then(|| Arc::clone(counter));
        }

        // Forget the users without polls before the map would grow.
        if self.by_user.len() == self.by_user.capacity() {
            self.by_user.retain(|_, counter| slot_count(counter) > 0);
        }
        Some(Arc::clone(
            self.by_user.entry(Arc::clone(user)).or_default(),
        ))
    }
}

//! Counts the waiting polls, in total and for each user.

use std::sync::Arc;

use foldhash::HashMap;

use crate::fair_share::user_share;

/// Hands out a limited number of slots, one for each waiting poll.
///
/// Each counter is an `Arc`, and a slot holds a clone of the total counter and of its user's
/// counter. The reference count therefore gives the number of slots, and a slot can be released
/// without a lock.
#[derive(Debug, Default)]
pub(super) struct PollSlots {
    total: Arc<()>,
    by_user: HashMap<Arc<str>, Arc<()>>,
}

/// Counts a poll until this value is dropped.
#[derive(Debug)]
pub struct PollSlot {
    _total: Arc<()>,
    _user: Option<Arc<()>>,
}

fn slot_count(counter: &Arc<()>) -> usize {
    Arc::strong_count(counter) - 1
}

impl PollSlots {
    /// Takes a slot. Returns `None` if `limit` slots are taken, or if `user` has used up its share
    /// of them. That share is at most `user_cap`. A poll without a user is subject only to `limit`.
    pub(super) fn take(
        &mut self,
        user: Option<&Arc<str>>,
        limit: usize,
        user_cap: usize,
    ) -> Option<PollSlot> {
        let total_count = slot_count(&self.total);
        if total_count >= limit {
            return None;
        }

        let user_counter = match user {
            Some(user) => Some(self.take_share(user, total_count, limit, user_cap)?),
            None => None,
        };
        Some(PollSlot {
            _total: Arc::clone(&self.total),
            _user: user_counter,
        })
    }

    fn take_share(
        &mut self,
        user: &Arc<str>,
        total_count: usize,
        limit: usize,
        user_cap: usize,
    ) -> Option<Arc<()>> {
        if let Some(counter) = self.by_user.get(user) {
            let own_count = slot_count(counter);
            let share = user_share(limit, total_count.saturating_sub(own_count));
            return (own_count < share.min(user_cap)).then(|| Arc::clone(counter));
        }

        // Before the map has to grow, remove the users who have no polls.
        if self.by_user.len() == self.by_user.capacity() {
            self.by_user.retain(|_, counter| slot_count(counter) > 0);
        }
        Some(Arc::clone(
            self.by_user.entry(Arc::clone(user)).or_default(),
        ))
    }
}

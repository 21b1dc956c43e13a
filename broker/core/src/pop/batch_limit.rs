//! Limits the popped batches that have not been acknowledged yet, in total and for each user. The
//! batches are counted only periodically, so consumers can exceed the limit between two counts. A
//! consumer can also create a batch without popping, by *splitting* a message off its batch. Each
//! split is deducted from the user's share at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use runtime::sync::RwLock;

use crate::fair_share::user_share;

/// If more batches than this are on lease, no further messages are delivered. This many batches
/// need about 200 MB.
const MAX_BATCHES: usize = 2_000_000;

/// The number of batches on lease.
#[derive(Debug, Default)]
pub struct PopBatchCounts {
    total: usize,
    by_user: BTreeMap<Arc<str>, usize>,
}

impl PopBatchCounts {
    /// Adds batches. If `user` is `None`, they count only toward the total.
    pub fn add(&mut self, user: Option<&Arc<str>>, batches: usize) {
        self.total += batches;
        if let Some(user) = user {
            *self.by_user.entry(Arc::clone(user)).or_default() += batches;
        }
    }

    /// The batches of all users together.
    pub fn total(&self) -> usize {
        self.total
    }
}

/// Decides which users may pop further messages.
#[derive(Debug)]
pub struct PopBatchLimit(RwLock<PopBatchLimitState>);

#[derive(Debug)]
struct PopBatchLimitState {
    max_batches: usize,
    /// An upper bound on each user's share.
    user_cap: usize,
    is_full: bool,
    users_over_share: BTreeSet<Arc<str>>,
    /// How many batches each user may split off until the next count.
    splits_left_by_user: BTreeMap<Arc<str>, usize>,
    /// The share of a user who had no batches at the latest count.
    new_user_share: usize,
}

impl Default for PopBatchLimit {
    fn default() -> Self {
        Self(RwLock::new(PopBatchLimitState {
            max_batches: MAX_BATCHES,
            user_cap: usize::MAX,
            is_full: false,
            users_over_share: BTreeSet::new(),
            splits_left_by_user: BTreeMap::new(),
            new_user_share: user_share(MAX_BATCHES, 0),
        }))
    }
}

impl PopBatchLimit {
    /// Whether a pop request of this user may lease further batches.
    pub fn has_room(&self, user: Option<&str>) -> bool {
        let state = self.0.read();
        !state.is_full && user.is_none_or(|user| !state.users_over_share.contains(user))
    }

    /// Deducts one batch from the share of `user`, who wants to split a message off its batch.
    /// Returns false if there is no room for another batch.
    pub fn admit_split(&self, user: Option<&Arc<str>>) -> bool {
        let mut state = self.0.write();
        if state.is_full {
            return false;
        }
        let Some(user) = user else {
            return true;
        };

        let new_user_share = state.new_user_share.min(state.user_cap);
        let entry = state.splits_left_by_user.entry(Arc::clone(user));
        let splits_left = entry.or_insert(new_user_share);
        let has_room = *splits_left > 0;
        *splits_left = splits_left.saturating_sub(1);
        has_room
    }

    /// Replaces the limit, so that a test can reach it. The next [`Self::update`] applies it.
    pub fn set_max_batches(&self, max_batches: usize) {
        self.0.write().max_batches = max_batches;
    }

    /// Sets an upper bound on each user's share. The next [`Self::update`] applies it.
    pub(crate) fn set_user_cap(&self, user_cap: usize) {
        self.0.write().user_cap = user_cap;
    }

    /// Decides which users may pop, based on the latest `counts`. Warns when the limit or a user's
    /// share is first exceeded.
    pub fn update(&self, counts: &PopBatchCounts) {
        let mut state = self.0.write();

        // Check the limit for all users together.
        let is_full = counts.total > state.max_batches;
        if is_full && !state.is_full {
            tracing::warn!(
                batches = counts.total,
                "consumers have popped too many messages without acknowledging them; they get no more until they do"
            );
        }
        state.is_full = is_full;

        // A user may *split* a message off its batch, which creates another batch. Until the next
        // count, each user may make as many splits as its share has room for. A user without
        // batches starts from `new_user_share`.
        state.new_user_share = user_share(state.max_batches, counts.total);
        state.splits_left_by_user.clear();

        // Check each user's share, which depends on the batches of the other users.
        let previous_users = std::mem::take(&mut state.users_over_share);
        for (user, &batches) in &counts.by_user {
            let share = user_share(state.max_batches, counts.total - batches).min(state.user_cap);
            let splits_left = share.saturating_sub(batches);
            state
                .splits_left_by_user
                .insert(Arc::clone(user), splits_left);

            if batches <= share {
                continue;
            }

            // Warn only if the user is newly over its share, and the overall limit is not exceeded.
            if !is_full && !previous_users.contains(user) {
                tracing::warn!(
                    user = &**user,
                    batches,
                    "a user has popped too many messages without acknowledging them, and gets no more until it does"
                );
            }
            state.users_over_share.insert(Arc::clone(user));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_batches_count_toward_a_share_before_the_next_count() {
        let limit = PopBatchLimit::default();
        limit.set_max_batches(100);
        let user: Arc<str> = "a".into();
        let mut counts = PopBatchCounts::default();
        counts.add(Some(&user), 73);
        limit.update(&counts);

        let admissions = [(); 3].map(|()| limit.admit_split(Some(&user)));
        assert_eq!(admissions, [true, true, false]);
        assert!(limit.admit_split(Some(&"b".into())));

        limit.update(&counts);
        assert!(limit.admit_split(Some(&user)));
    }

    #[test]
    fn a_user_over_its_share_is_stopped_before_the_others() {
        let limit = PopBatchLimit::default();
        limit.set_max_batches(100);

        // Each row has the batches of the users `a` and `b`, and whether `a`, `b` and a client
        // without a user may pop.
        for (batches_of_a, batches_of_b, expected) in [
            (75, 0, [true, true, true]),
            (76, 0, [false, true, true]),
            (76, 18, [false, true, true]),
            (76, 19, [false, false, true]),
            (101, 0, [false, false, false]),
            (0, 19, [true, true, true]),
        ] {
            let mut counts = PopBatchCounts::default();
            counts.add(Some(&"a".into()), batches_of_a);
            counts.add(Some(&"b".into()), batches_of_b);
            limit.update(&counts);

            let has_room = [Some("a"), Some("b"), None].map(|user| limit.has_room(user));
            assert_eq!(has_room, expected, "{counts:?}");
        }
    }
}

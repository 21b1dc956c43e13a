//! How many clients, subscriptions and remembered evictions each user has.
//!
//! This usage is not in the state log. A new master rebuilds it from the complete subscription sets
//! that clients send periodically.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// The counters of each user. Each client holds one strong reference to its user's counters. So
/// their reference count is the number of clients that the user has.
#[derive(Debug, Default)]
pub(super) struct LiteUsageByUser(HashMap<Box<str>, Weak<UserTotals>>);

/// The counters that all clients of a user share.
#[derive(Debug, Default)]
struct UserTotals {
    subscriptions: AtomicUsize,
    evictions: AtomicUsize,
}

/// Charges a client, its subscriptions and its evictions to a user until this value is dropped.
#[derive(Debug)]
pub(super) struct LiteClientUsage {
    user_totals: Arc<UserTotals>,
    subscriptions: usize,
    evictions: usize,
}

impl LiteUsageByUser {
    pub(super) fn clients(&self, user: &str) -> usize {
        self.0.get(user).map_or(0, Weak::strong_count)
    }

    pub(super) fn subscriptions(&self, user: &str) -> usize {
        let totals = self.totals(user);
        totals.map_or(0, |totals| totals.subscriptions.load(Ordering::Relaxed))
    }

    pub(super) fn evictions(&self, user: &str) -> usize {
        let totals = self.totals(user);
        totals.map_or(0, |totals| totals.evictions.load(Ordering::Relaxed))
    }

    fn totals(&self, user: &str) -> Option<Arc<UserTotals>> {
        self.0.get(user)?.upgrade()
    }

    pub(super) fn add_client(&mut self, user: &str) -> LiteClientUsage {
        let user_totals = self.totals(user).unwrap_or_else(|| {
            self.0.retain(|_, totals| totals.strong_count() > 0);
            let totals = Arc::default();
            self.0.insert(user.into(), Arc::downgrade(&totals));
            totals
        });
        LiteClientUsage {
            user_totals,
            subscriptions: 0,
            evictions: 0,
        }
    }
}

impl LiteClientUsage {
    pub(super) fn set_counts(&mut self, subscriptions: usize, evictions: usize) {
        let totals = &self.user_totals;
        replace_count(
            &totals.subscriptions,
            &mut self.subscriptions,
            subscriptions,
        );
        replace_count(&totals.evictions, &mut self.evictions, evictions);
    }
}

/// Replaces a client's `count`, which is a part of its user's `total`.
fn replace_count(total: &AtomicUsize, count: &mut usize, new_count: usize) {
    total.fetch_add(new_count, Ordering::Relaxed);
    total.fetch_sub(*count, Ordering::Relaxed);
    *count = new_count;
}

impl Drop for LiteClientUsage {
    fn drop(&mut self) {
        self.set_counts(0, 0);
    }
}

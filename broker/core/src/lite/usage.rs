//! How many clients and subscriptions each user has.
//!
//! This usage is not in the state log. A new master rebuilds it from the complete subscription sets
//! that clients send periodically.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// The subscription counter of each user. Each client holds one strong reference to its user's
/// counter. So the counter's reference count is the number of clients that the user has.
#[derive(Debug, Default)]
pub(super) struct LiteUsageByUser(HashMap<Box<str>, Weak<AtomicUsize>>);

/// Charges a client and its subscriptions to a user until this value is dropped.
#[derive(Debug)]
pub(super) struct LiteClientUsage {
    /// The subscription counter that all clients of the user share.
    user_total: Arc<AtomicUsize>,
    subscriptions: usize,
}

impl LiteUsageByUser {
    pub(super) fn clients(&self, user: &str) -> usize {
        self.0.get(user).map_or(0, Weak::strong_count)
    }

    pub(super) fn subscriptions(&self, user: &str) -> usize {
        let count = self.0.get(user).and_then(Weak::upgrade);
        count.map_or(0, |count| count.load(Ordering::Relaxed))
    }

    pub(super) fn add_client(&mut self, user: &str, subscriptions: usize) -> LiteClientUsage {
        let user_total = self.0.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            self.0.retain(|_, count| count.strong_count() > 0);
            let count = Arc::default();
            self.0.insert(user.into(), Arc::downgrade(&count));
            count
        });
        user_total.fetch_add(subscriptions, Ordering::Relaxed);
        LiteClientUsage {
            user_total,
            subscriptions,
        }
    }
}

impl LiteClientUsage {
    pub(super) fn set_subscriptions(&mut self, count: usize) {
        self.user_total.fetch_add(count, Ordering::Relaxed);
        self.user_total
            .fetch_sub(self.subscriptions, Ordering::Relaxed);
        self.subscriptions = count;
    }
}

impl Drop for LiteClientUsage {
    fn drop(&mut self) {
        self.set_subscriptions(0);
    }
}

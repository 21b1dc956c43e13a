//! A limit that all users share, and of which each user may hold only a part.
//!
//! The size of that part is [`user_share`]. A caller without a user may take the whole limit, so a
//! broker without access control loses no capacity.

use std::collections::HashMap;
use std::sync::Arc;

use runtime::sync::Mutex;

use crate::fair_share::user_share;

/// Counts how much of a limit each user holds. The unit, for example bytes or connections, is up to
/// the caller. Clones refer to the same limit.
#[derive(Clone, Debug)]
pub struct SharedLimit(Arc<Mutex<Usage>>);

#[derive(Debug)]
struct Usage {
    limit: usize,
    /// An upper bound on each user's share.
    user_cap: usize,
    total: usize,
    /// Has an entry only for users who hold something.
    by_user: HashMap<Option<Arc<str>>, usize>,
}

impl Usage {
    fn held_by(&self, user: &Option<Arc<str>>) -> usize {
        self.by_user.get(user).copied().unwrap_or(0)
    }

    fn has_room(&self, user: &Option<Arc<str>>, amount: usize) -> bool {
        if user.is_none() {
            return self.total + amount <= self.limit;
        }
        let held = self.held_by(user);
        held + amount <= user_share(self.limit, self.total - held).min(self.user_cap)
    }

    /// Changes the size of a permit of `user` from `old_amount` to `new_amount`.
    fn replace(&mut self, user: &Option<Arc<str>>, old_amount: usize, new_amount: usize) {
        self.total = self.total - old_amount + new_amount;
        match self.held_by(user) - old_amount + new_amount {
            0 => self.by_user.remove(user),
            held => self.by_user.insert(user.clone(), held),
        };
    }
}

impl Default for SharedLimit {
    /// A limit that is never reached until [`Self::set_limit`] lowers it.
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl SharedLimit {
    /// Creates a limit with no permits taken.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(Usage {
            limit,
            user_cap: usize::MAX,
            total: 0,
            by_user: HashMap::new(),
        })))
    }

    /// Changes the limit. Existing permits stay valid, even if they exceed the new limit.
    pub fn set_limit(&self, limit: usize) {
        self.0.lock().limit = limit;
    }

    /// Sets an upper bound on each user's share. Existing permits stay valid.
    pub fn set_user_cap(&self, user_cap: usize) {
        self.0.lock().user_cap = user_cap;
    }

    /// Takes `amount` for `user`. Returns `None` if that would exceed the limit or the user's share
    /// of it.
    pub fn try_take(&self, user: Option<&Arc<str>>, amount: usize) -> Option<SharePermit> {
        let mut permit = self.empty_permit(user);
        permit.try_resize(amount).then_some(permit)
    }

    /// Takes `amount` for `user`, even if that exceeds the limit or the user's share of it.
    pub fn charge(&self, user: Option<&Arc<str>>, amount: usize) -> SharePermit {
        let mut permit = self.empty_permit(user);
        self.0.lock().replace(&permit.user, 0, amount);
        permit.amount = amount;
        permit
    }

    /// Returns a permit of `user` that holds nothing yet. See [`SharePermit::try_resize`].
    pub fn empty_permit(&self, user: Option<&Arc<str>>) -> SharePermit {
        SharePermit {
            limit: self.clone(),
            user: user.cloned(),
            amount: 0,
        }
    }

    /// The sum of all permits.
    pub fn used(&self) -> usize {
        self.0.lock().total
    }

    /// The sum of the permits of `user`.
    pub fn held_by(&self, user: Option<&Arc<str>>) -> usize {
        self.0.lock().held_by(&user.cloned())
    }
}

/// A part of a [`SharedLimit`] that one user holds. Dropping the permit releases that part.
#[derive(Debug)]
#[must_use]
pub struct SharePermit {
    limit: SharedLimit,
    user: Option<Arc<str>>,
    amount: usize,
}

impl SharePermit {
    /// The user to whom the permit is charged.
    pub fn user(&self) -> Option<&Arc<str>> {
        self.user.as_ref()
    }

    /// The size of the permit.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the size of the permit. Returns false, and changes nothing, if the permit would grow
    /// beyond the limit or the user's share of it. A permit can always keep its size or shrink.
    #[must_use]
    pub fn try_resize(&mut self, amount: usize) -> bool {
        let mut usage = self.limit.0.lock();
        if amount > self.amount && !usage.has_room(&self.user, amount - self.amount) {
            return false;
        }

        usage.replace(&self.user, self.amount, amount);
        self.amount = amount;
        true
    }

    /// Shrinks the permit by `amount`. `amount` must not exceed the permit's size.
    pub fn release(&mut self, amount: usize) {
        self.limit.0.lock().replace(&self.user, amount, 0);
        self.amount -= amount;
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.release(self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(limit: &SharedLimit, user: Option<&str>) -> Vec<SharePermit> {
        let user = user.map(Arc::from);
        std::iter::from_fn(|| limit.try_take(user.as_ref(), 1)).collect()
    }

    #[test]
    fn each_user_leaves_a_quarter_of_the_free_part_to_others() {
        let limit = SharedLimit::new(64);
        let permits = [Some("a"), Some("b"), None].map(|user| fill(&limit, user));
        assert_eq!(permits.each_ref().map(Vec::len), [48, 12, 4]);

        drop(permits);
        assert!(limit.0.lock().by_user.is_empty());
        assert_eq!(fill(&limit, None).len(), 64);
    }

    #[test]
    fn a_permit_can_keep_its_size_or_shrink_after_the_share_has_shrunk() {
        let limit = SharedLimit::new(64);
        let mut permit = limit.try_take(Some(&"a".into()), 48).unwrap();
        let _others = fill(&limit, Some("b"));

        let outcomes = [49, 48, 45, 46].map(|amount| permit.try_resize(amount));
        assert_eq!(outcomes, [false, true, true, false]);
        assert_eq!(limit.used(), 45 + 12);
    }
}

//! Pulls that have been woken but not answered yet.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use runtime::sync::Mutex;

use super::{SLICE_POLLS, SuspendedPull, SuspendedPullsById};

/// Pulls that were removed from the waiting pulls together. The caller must retry them.
#[derive(Default)]
#[must_use]
pub struct WokenPulls {
    pulls: VecDeque<Box<SuspendedPull>>,
    /// If all pulls of a queue are woken, the queue's whole list is moved here, which takes
    /// constant time.
    lists: Vec<SuspendedPullsById>,
    count: usize,
    has_expensive_pulls: bool,
}

impl WokenPulls {
    /// The number of pulls.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Whether the thread that has woken these pulls can afford to answer them itself.
    pub fn is_cheap(&self) -> bool {
        self.count <= SLICE_POLLS && !self.has_expensive_pulls
    }

    /// Returns the pulls. The pulls of one queue are in the order in which they were woken.
    pub fn into_pulls(self) -> impl Iterator<Item = Box<SuspendedPull>> {
        let listed_pulls = self.lists.into_iter().flat_map(BTreeMap::into_values);
        self.pulls.into_iter().chain(listed_pulls)
    }

    pub(super) fn add(&mut self, pull: Box<SuspendedPull>, is_cheap: bool) {
        self.count += 1;
        self.has_expensive_pulls |= !is_cheap;
        self.pulls.push_back(pull);
    }

    pub(super) fn add_list(&mut self, pulls: SuspendedPullsById) {
        self.count += pulls.len();
        self.has_expensive_pulls |= !pulls.is_empty();
        self.lists.push(pulls);
    }
}

/// Passes woken pulls to another thread. At most one thread drains the queue at a time, so woken
/// pulls cannot occupy all cores.
#[derive(Default)]
pub struct WokenPullQueue(Arc<Mutex<WokenPullInbox>>);

#[derive(Default)]
struct WokenPullInbox {
    batches: Vec<WokenPulls>,
    /// Whether a [`WokenPullDrain`] is active, and will therefore pick up new entries of `batches`.
    has_drain: bool,
}

impl WokenPullQueue {
    /// Adds pulls to the queue. If no thread is draining the queue, returns a [`WokenPullDrain`].
    /// The caller must then start a thread that retries every pull that the drain yields.
    #[must_use]
    pub fn push(&self, pulls: WokenPulls) -> Option<WokenPullDrain> {
        if pulls.count == 0 {
            return None;
        }

        let mut inbox = self.0.lock();
        inbox.batches.push(pulls);
        if inbox.has_drain {
            return None;
        }
        inbox.has_drain = true;
        Some(WokenPullDrain {
            inbox: Some(Arc::clone(&self.0)),
            pulls_by_user: BTreeMap::new(),
            last_user: None,
        })
    }
}

/// Yields the pulls of a [`WokenPullQueue`] until the queue is empty. The users take turns, so that
/// one user's many pulls do not hold up those of other users.
pub struct WokenPullDrain {
    /// `None` once this drain has found the queue empty.
    inbox: Option<Arc<Mutex<WokenPullInbox>>>,
    /// The pulls that were taken from the inbox but not yielded yet. No list in this map is empty.
    pulls_by_user: BTreeMap<Option<Arc<str>>, VecDeque<Box<SuspendedPull>>>,
    last_user: Option<Arc<str>>,
}

impl WokenPullDrain {
    /// Moves the new pulls from the inbox to the lists of their users. Ends the drain if there are
    /// no pulls at all.
    fn collect_inbox(&mut self) {
        let Some(shared_inbox) = &self.inbox else {
            return;
        };
        let mut inbox = shared_inbox.lock();
        let batches = std::mem::take(&mut inbox.batches);
        let has_ended = batches.is_empty() && self.pulls_by_user.is_empty();
        inbox.has_drain = !has_ended;
        drop(inbox);

        if has_ended {
            self.inbox = None;
        }
        for pull in batches.into_iter().flat_map(WokenPulls::into_pulls) {
            let user = pull.request.user.clone();
            self.pulls_by_user.entry(user).or_default().push_back(pull);
        }
    }
}

impl Iterator for WokenPullDrain {
    type Item = SuspendedPull;

    fn next(&mut self) -> Option<SuspendedPull> {
        self.collect_inbox();

        // Choose the user after `last_user`. After the last user, start again with the first.
        let later_users = (Bound::Excluded(&self.last_user), Bound::Unbounded);
        let next_entry = self
            .pulls_by_user
            .range::<Option<Arc<str>>, _>(later_users)
            .next();
        let (user, _) = next_entry.or_else(|| self.pulls_by_user.first_key_value())?;
        self.last_user = user.clone();

        let pulls = self.pulls_by_user.get_mut(&self.last_user)?;
        let pull = pulls.pop_front()?;
        if pulls.is_empty() {
            self.pulls_by_user.remove(&self.last_user);
        }
        Some(*pull)
    }
}

impl Drop for WokenPullDrain {
    /// Lets the next wake-up start another drain, even if this one ends with a panic.
    fn drop(&mut self) {
        if let Some(inbox) = &self.inbox {
            inbox.lock().has_drain = false;
        }
    }
}

//! The clients of one consumer group that subscribe to a lite topic.

use std::collections::BTreeSet;
use std::sync::Arc;

/// A set of client ids. Most lite topics have a single subscriber, which needs no allocation. But a
/// lite topic may have any number of subscribers, so removing one must not visit the others.
#[derive(Debug, Default)]
pub(super) struct LiteSubscribers {
    inline_id: Option<Arc<str>>,
    other_ids: BTreeSet<Arc<str>>,
}

pub(super) static NO_SUBSCRIBERS: LiteSubscribers = LiteSubscribers {
    inline_id: None,
    other_ids: BTreeSet::new(),
};

impl LiteSubscribers {
    /// Adds a client that is not in the set yet.
    pub(super) fn insert(&mut self, client_id: Arc<str>) {
        if self.inline_id.is_none() {
            self.inline_id = Some(client_id);
        } else {
            self.other_ids.insert(client_id);
        }
    }

    pub(super) fn remove(&mut self, client_id: &str) {
        if self.inline_id.as_deref() == Some(client_id) {
            self.inline_id = None;
        } else {
            self.other_ids.remove(client_id);
        }
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.inline_id.is_some()) + self.other_ids.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<str>> {
        self.inline_id.iter().chain(&self.other_ids)
    }
}

//! The ready list of a wildcard group, which consumes all lite topics of its parent topic.
//!
//! The list is bounded. A lite topic that does not fit is left to a *scan*, which visits all lite
//! topics of the parent and adds those that have a backlog. A scan also finds the messages that are
//! older than the list. It proceeds in steps as pops make room, and each step continues where the
//! previous one has stopped. A part of the list is reserved for the scan, so that new messages
//! cannot starve the lite topics that were left out.

use std::sync::{Arc, Weak};

use super::{LiteSubscriptionTable, ReadyLiteTopics, TableInner, waiting_name};
use crate::longpolling::PullRequestHoldService;

/// The capacity of a wildcard group's ready list. It is enough for eight full responses, and takes
/// about 30 KiB. Without this limit, the lists would grow with the product of groups and lite
/// topics.
pub(super) const MAX_READY_TOPICS: usize = 256;
/// Once a ready list has this length, only a scan may add further lite topics.
const UNRESERVED_TOPICS: usize = MAX_READY_TOPICS / 2;
/// The number of lite topics that a scan reads at once. A step of the scan ends once it has found
/// this many lite topics with a backlog. So a step finds fewer than twice this number, and they all
/// fit into the reserved part of the list.
const SCAN_PAGE_TOPICS: usize = (MAX_READY_TOPICS - UNRESERVED_TOPICS) / 2;

/// The ready list that the clients of a wildcard group share.
#[derive(Debug, Default)]
pub(super) struct WildcardReadyLiteTopics {
    pub(super) ready: ReadyLiteTopics,
    /// Whether a scan has begun since the list was created, and since a scan was last requested. A
    /// scan is requested, for example, when a lite topic does not fit into the list.
    has_begun_scan: bool,
    /// Where the unfinished scan continues, if there is one.
    scan_cursor: Option<usize>,
    /// Shows whether a thread is running a step of the scan. That thread holds the matching `Arc`
    /// for the duration of the step.
    running_step: Weak<()>,
}

impl WildcardReadyLiteTopics {
    /// Adds a lite topic to the list, or requests a scan if the list has no room. Returns whether
    /// there is new work for a pop.
    pub(super) fn mark_ready(&mut self, name: &str) -> bool {
        if self.ready.contains(name) {
            return false;
        }
        if self.ready.len() < UNRESERVED_TOPICS {
            return self.ready.insert(&name.into());
        }

        let is_new_request = self.has_begun_scan;
        self.request_scan();
        is_new_request
    }

    /// Requests a complete scan. If a scan is in progress, the new scan begins after it.
    pub(super) fn request_scan(&mut self) {
        self.has_begun_scan = false;
    }

    /// Whether the next pop should run a step of the scan.
    pub(super) fn is_scan_due(&self) -> bool {
        let is_incomplete = !self.has_begun_scan || self.scan_cursor.is_some();
        let has_room = self.ready.len() <= UNRESERVED_TOPICS;
        is_incomplete && has_room && self.running_step.strong_count() == 0
    }

    /// Whether a pop has a lite topic to check, or a step of the scan to run.
    pub(super) fn has_work(&self) -> bool {
        self.ready.len() > 0 || self.is_scan_due()
    }

    /// Claims the next step of the scan, if it is due. Returns the claim and the step's cursor.
    fn begin_step(&mut self) -> Option<(Arc<()>, usize)> {
        if !self.is_scan_due() {
            return None;
        }
        if self.scan_cursor.is_none() {
            self.has_begun_scan = true;
        }

        let claim = Arc::new(());
        self.running_step = Arc::downgrade(&claim);
        Some((claim, *self.scan_cursor.get_or_insert(0)))
    }

    /// Completes a step of the scan, and adds the lite topics that it has found to the ready list.
    /// Does nothing unless `claim` belongs to this list: the group's list may have been replaced
    /// while the step was running.
    fn finish_step(&mut self, claim: &Arc<()>, names: &[Arc<str>], next_cursor: Option<usize>) {
        if !self.running_step.ptr_eq(&Arc::downgrade(claim)) {
            return;
        }

        self.running_step = Weak::new();
        self.scan_cursor = next_cursor;
        for name in names {
            self.ready.insert(name);
        }
    }
}

impl TableInner {
    fn wildcard_mut(&mut self, parent: &str, group: &str) -> Option<&mut WildcardReadyLiteTopics> {
        self.group_mut(parent, group)?
            .wildcard_ready_topics
            .as_mut()
    }
}

impl LiteSubscriptionTable {
    /// Whether a pop of this wildcard group should call [`Self::continue_scan`].
    pub fn is_scan_due(&self, parent: &str, group: &str) -> bool {
        let mut table = self.table.lock();
        let wildcard = table.wildcard_mut(parent, group);
        wildcard.is_some_and(|wildcard| wildcard.is_scan_due())
    }

    /// Runs the next step of a wildcard group's scan for lite topics with a backlog, if it is due.
    ///
    /// `read_page` gets a cursor, which is 0 for the first page, and the number of lite topics to
    /// examine. It returns the examined topics in which the group has a backlog, and the cursor of
    /// the next page. It is called without the table's lock.
    pub fn continue_scan(
        &self,
        parent: &str,
        group: &str,
        suspended_polls: &PullRequestHoldService,
        mut read_page: impl FnMut(usize, usize) -> (Vec<Arc<str>>, Option<usize>),
    ) {
        // Claim the step, so that no other thread runs one at the same time.
        let step = self
            .table
            .lock()
            .wildcard_mut(parent, group)
            .and_then(WildcardReadyLiteTopics::begin_step);
        let Some((claim, first_cursor)) = step else {
            return;
        };

        // Read pages without the lock, until enough lite topics are found or the scan is complete.
        let mut names = Vec::new();
        let mut next_cursor = Some(first_cursor);
        while let Some(cursor) = next_cursor
            && names.len() < SCAN_PAGE_TOPICS
        {
            let (page, cursor_after_page) = read_page(cursor, SCAN_PAGE_TOPICS);
            names.extend(page);
            next_cursor = cursor_after_page;
        }

        // Add the lite topics to the ready list, unless the list has been dropped in the meantime.
        let mut table = self.table.lock();
        let Some(wildcard) = table.wildcard_mut(parent, group) else {
            return;
        };
        wildcard.finish_step(&claim, &names, next_cursor);
        if wildcard.has_work() {
            suspended_polls.wake_pop(&waiting_name(parent, ""), group);
        }
    }
}

//! Keeps the expensive requests of some users from delaying the requests of others.
//!
//! A poll cannot be interrupted. So a task with a limited [`TimeShare`] asks for a *long turn*
//! before it begins expensive work ([`try_long_turn`](super::TimeShareCell::try_long_turn)), and
//! the task's next poll is that turn. Long turns follow these rules:
//!
//! - A share has one long turn at a time, and the waiting shares are served in rotation.
//! - Long turns never occupy the last driver.
//! - During a long turn, another thread takes over the tokio worker, and polls the sockets.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::time_share::{ReadyTask, TimeShare};
use crate::context::{IS_LONG_TURN, MAY_BLOCK};

/// The interval at which [`pause_long_turn_until`] checks its condition.
const PAUSE_INTERVAL: Duration = Duration::from_millis(1);
/// The number of intervals after which [`pause_long_turn_until`] gives up.
const INTERVALS_PER_PAUSE: usize = 200;

/// Whether the calling task has a long turn.
#[inline]
pub fn is_long_turn() -> bool {
    IS_LONG_TURN.get()
}

/// Blocks the caller's long turn until `is_done` returns true, but only for a fraction of a second.
/// The limit frees the driver if the other drivers are stuck, for example because the disk hangs.
pub fn pause_long_turn_until(is_done: impl Fn() -> bool) {
    debug_assert!(is_long_turn());

    let may_block = MAY_BLOCK.replace(true);
    for _ in 0..INTERVALS_PER_PAUSE {
        if is_done() {
            break;
        }
        crate::thread::sleep(PAUSE_INTERVAL);
    }
    MAY_BLOCK.set(may_block);
}

/// The long turns that are running, and the tasks that wait for one.
#[derive(Default)]
pub(super) struct LongTurns {
    /// How many long turns may run at once.
    capacity: usize,
    running: BTreeSet<TimeShare>,
    /// None of these queues is empty.
    waiting: BTreeMap<TimeShare, VecDeque<ReadyTask>>,
    /// The share whose long turn began most recently.
    last_share: Option<TimeShare>,
}

impl LongTurns {
    pub(super) fn new(driver_count: usize) -> Self {
        Self {
            capacity: driver_count - 1,
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, share: TimeShare, task: ReadyTask) {
        self.waiting.entry(share).or_default().push_back(task);
    }

    #[inline]
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Takes the next task whose long turn may begin. Call [`Self::end`] after that turn.
    #[cold]
    pub(super) fn try_begin(&mut self) -> Option<(ReadyTask, TimeShare)> {
        if self.running.len() >= self.capacity {
            return None;
        }

        let start = self.last_share.map_or(Unbounded, Excluded);
        let later_shares = self.waiting.range((start, Unbounded));
        let share = later_shares
            .chain(&self.waiting)
            .map(|(share, _)| *share)
            .find(|share| !self.running.contains(share))?;

        let tasks = self.waiting.get_mut(&share)?;
        let task = tasks.pop_front()?;
        if tasks.is_empty() {
            self.waiting.remove(&share);
        }
        self.running.insert(share);
        self.last_share = Some(share);
        Some((task, share))
    }

    pub(super) fn end(&mut self, share: TimeShare) {
        self.running.remove(&share);
    }
}

//! Divides the time of an event loop between users, however many connections each of them has.
//!
//! The loop works in *rounds*. A round ends when the tasks that were ready at its start have left
//! the run queue, and tokio has had a chance to poll the sockets. All tasks of one [`TimeShare`]
//! together may run for [`TIME_PER_ROUND`] in each round. Once that time is used up, the share's
//! tasks are *postponed* to a later round, and keep their order. If no other task is ready, the
//! next round begins at once, so a user who is alone still gets all of the time.
//!
//! A poll cannot be interrupted. The time by which a share overruns is deducted from its next
//! rounds.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::Poll;
use std::time::Duration;

use crate::context::{IS_DRIVING, IS_LONG_TURN};

/// How long the tasks of one share may run in one round.
pub(super) const TIME_PER_ROUND: Duration = Duration::from_millis(5);
/// The upper bound of a share's used time, and so of the overrun that is deducted from its later
/// rounds. A poll that takes longer has probably waited for the disk, which is not its user's
/// fault.
const MAX_USED_TIME: Duration = Duration::from_millis(200);

/// Identifies a group of tasks that share one time budget, such as the connections of one user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeShare(u64);

impl TimeShare {
    /// The share of tasks that are neither measured nor postponed.
    pub const UNLIMITED: Self = Self(0);
    /// The share of all connections whose peer has not identified itself yet. TLS handshakes are
    /// charged to this share too.
    pub const UNIDENTIFIED: Self = Self(1);

    /// Returns a share that differs from all others.
    pub fn unique() -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(TimeShare::UNIDENTIFIED.0 + 1);
        Self(NEXT_ID.fetch_add(1, Relaxed))
    }
}

/// Holds the share of a task, which changes when the task's peer authenticates. Clones refer to the
/// same value.
#[derive(Clone, Debug)]
pub struct TimeShareCell(Arc<TaskShare>);

#[derive(Debug)]
struct TaskShare {
    id: AtomicU64,
    /// Whether the task's next poll must be a long turn.
    wants_long_turn: AtomicBool,
}

impl TimeShareCell {
    /// Creates a cell that holds `share`.
    pub fn new(share: TimeShare) -> Self {
        Self(Arc::new(TaskShare {
            id: AtomicU64::new(share.0),
            wants_long_turn: AtomicBool::new(false),
        }))
    }

    /// The share to which the task's next poll is charged.
    #[inline]
    pub fn get(&self) -> TimeShare {
        TimeShare(self.0.id.load(Relaxed))
    }

    /// Charges the task's later polls to `share`.
    #[inline]
    pub fn set(&self, share: TimeShare) {
        self.0.id.store(share.0, Relaxed);
    }

    /// Returns whether the task may begin expensive work now. If not, the task must wake itself and
    /// yield. Its next poll is then a *long turn*, which holds up no other task. A task whose share
    /// is unlimited never has to wait.
    ///
    /// Only the task to which this cell belongs may call this method.
    #[cold]
    pub fn try_long_turn(&self) -> bool {
        if IS_LONG_TURN.get() || !IS_DRIVING.get() || self.get() == TimeShare::UNLIMITED {
            return true;
        }
        self.request_long_turn();
        false
    }

    /// Makes the task's next poll a long turn.
    pub(super) fn request_long_turn(&self) {
        self.0.wants_long_turn.store(true, Relaxed);
    }

    /// Waits until [`Self::try_long_turn`] succeeds.
    pub async fn long_turn(&self) {
        std::future::poll_fn(|cx| {
            if self.try_long_turn() {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    /// Returns whether the task has asked for a long turn since the previous call.
    #[inline]
    pub(super) fn take_long_turn_request(&self) -> bool {
        let wants_long_turn = &self.0.wants_long_turn;
        wants_long_turn.load(Relaxed) && wants_long_turn.swap(false, Relaxed)
    }
}

/// A task that is ready. A task without a cell belongs to [`TimeShare::UNLIMITED`].
pub(super) type ReadyTask = async_task::Runnable<Option<TimeShareCell>>;

/// The tasks that are ready, and the time that their shares have used.
#[derive(Default)]
pub(super) struct ReadyTasks {
    run_queue: VecDeque<ReadyTask>,
    /// The number of tasks at the front of `run_queue` that were ready when the round began.
    remaining_in_round: usize,
    /// The time that each share has used in the current round, including any overrun from earlier
    /// rounds. A share that has used no time has no entry.
    used_time: BTreeMap<TimeShare, Duration>,
    /// The tasks that wait until their share has time again. None of these queues is empty.
    postponed: BTreeMap<TimeShare, VecDeque<ReadyTask>>,
}

impl ReadyTasks {
    pub(super) fn push(&mut self, task: ReadyTask) {
        self.run_queue.push_back(task);
    }

    /// The number of tasks in the run queue, which does not include postponed tasks.
    pub(super) fn queued_count(&self) -> usize {
        self.run_queue.len()
    }

    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Begins a new round, unless tasks of the current round are still queued. Call this after
    /// tokio has had a chance to poll the sockets.
    #[inline]
    pub(super) fn try_begin_round(&mut self) {
        if self.remaining_in_round > 0 {
            return;
        }

        self.remaining_in_round = self.run_queue.len();
        if !self.used_time.is_empty() {
            self.used_time.retain(|_, used| {
                *used = used.saturating_sub(TIME_PER_ROUND);
                !used.is_zero()
            });
        }
    }

    /// Takes the next task that may run in this round, and returns it with its share.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<(ReadyTask, TimeShare)> {
        // Postponed tasks have waited longer than those in the run queue.
        if self.has_postponed()
            && let Some(resumed) = self.pop_postponed()
        {
            return Some(resumed);
        }

        loop {
            let task = self.run_queue.pop_front()?;
            self.remaining_in_round = self.remaining_in_round.saturating_sub(1);

            let cell = task.metadata().as_ref();
            let share = cell.map_or(TimeShare::UNLIMITED, TimeShareCell::get);
            if share == TimeShare::UNLIMITED || self.has_time(share) {
                return Some((task, share));
            }
            self.postponed.entry(share).or_default().push_back(task);
        }
    }

    fn pop_postponed(&mut self) -> Option<(ReadyTask, TimeShare)> {
        let share = *self.postponed.keys().find(|share| self.has_time(**share))?;
        let tasks = self.postponed.get_mut(&share)?;
        let task = tasks.pop_front()?;
        if tasks.is_empty() {
            self.postponed.remove(&share);
        }
        Some((task, share))
    }

    fn has_time(&self, share: TimeShare) -> bool {
        let used = self.used_time.get(&share);
        used.is_none_or(|used| *used < TIME_PER_ROUND)
    }

    /// Records that a task of `share` has run for `duration`.
    pub(super) fn charge(&mut self, share: TimeShare, duration: Duration) {
        let used = self.used_time.entry(share).or_default();
        *used = MAX_USED_TIME.min(*used + duration);
    }
}

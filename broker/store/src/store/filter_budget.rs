//! Limits the work that filters cause. Consumers choose the filters, and producers choose the
//! properties, so one evaluation can take anything from nanoseconds to seconds.
//!
//! Work is counted in *steps*. A step is about the work of comparing one byte, and takes a few
//! nanoseconds at most. The steps of an evaluation are estimated before it begins, so a thread that
//! must not block can leave an expensive evaluation to another thread.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Clock;

/// The steps that every non-blocking read may take. This is about as much work as decoding a
/// request, and is enough to filter by a few tags.
const BASIC_READ_STEPS: usize = 4 << 10;
/// The extra steps that a non-blocking read may take if the [`FilterThrottle`] allows it.
const EXTRA_READ_STEPS: usize = 512 << 10;
/// The number of steps after which a blocking read ends.
const BLOCKING_READ_STEPS: usize = 64 << 20;
/// The number of bytes that are copied in one step.
pub const COPIED_BYTES_PER_STEP: usize = 16;

/// Limits the time that all non-blocking reads together spend on their extra steps. The limit is
/// the elapsed time divided by this number.
const THROTTLE_TIME_DIVISOR: u32 = 4;
/// The longest time that one step takes, in nanoseconds. A read that seems slower must have been
/// interrupted, for example by another process. So the [`FilterThrottle`] charges at most this much
/// for each step.
const MAX_STEP_NS: u64 = 4;
/// The period over which the [`FilterThrottle`] averages.
const THROTTLE_PERIOD: Duration = Duration::from_millis(40);

/// An upper bound of the steps that it takes to evaluate a filter for one message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FilterCost {
    /// The steps that do not depend on the message.
    pub fixed_steps: usize,
    /// The steps for each byte of the message's encoded properties.
    pub steps_per_byte: usize,
}

impl FilterCost {
    /// The steps for a message whose encoded properties have this many bytes.
    #[inline]
    pub fn steps(self, property_bytes: usize) -> usize {
        self.fixed_steps + self.steps_per_byte * property_bytes
    }
}

/// The steps that a piece of work may still take.
#[derive(Debug)]
pub struct StepBudget(Cell<usize>);

impl StepBudget {
    /// A budget of this many steps.
    pub fn new(steps: usize) -> Self {
        Self(Cell::new(steps))
    }

    /// Deducts `steps`. If fewer are left, deducts nothing and returns false.
    #[inline]
    #[must_use]
    pub fn spend(&self, steps: usize) -> bool {
        let Some(remaining) = self.0.get().checked_sub(steps) else {
            return false;
        };
        self.0.set(remaining);
        true
    }
}

/// Limits the share of time that all non-blocking reads together spend on their extra steps. A
/// limit for each read is not enough, because a client can start thousands of reads at once.
#[derive(Debug, Default)]
pub(crate) struct FilterThrottle {
    /// The monotonic time up to which earlier reads have used up the allowed share of time. Each
    /// read advances this value by the time of its extra steps, multiplied by
    /// [`THROTTLE_TIME_DIVISOR`].
    used_until_ns: AtomicU64,
}

impl FilterThrottle {
    fn has_room(&self, now: Duration) -> bool {
        self.used_until_ns.load(Ordering::Relaxed) < nanoseconds(now + THROTTLE_PERIOD)
    }

    fn charge(&self, started_at: Duration, ended_at: Duration, steps: usize) {
        let longest_time = Duration::from_nanos(steps as u64 * MAX_STEP_NS);
        let elapsed = ended_at.saturating_sub(started_at).min(longest_time);
        self.used_until_ns
            .fetch_max(nanoseconds(started_at), Ordering::Relaxed);
        self.used_until_ns.fetch_add(
            nanoseconds(elapsed * THROTTLE_TIME_DIVISOR),
            Ordering::Relaxed,
        );
    }
}

fn nanoseconds(time: Duration) -> u64 {
    time.as_nanos() as u64
}

/// The steps that one read may still take.
pub(super) struct ReadBudget<'a> {
    steps: StepBudget,
    may_block: bool,
    throttle: &'a FilterThrottle,
    clock: &'a dyn Clock,
    /// The time at which a non-blocking read was granted its extra steps, if it was granted them.
    extended_at: Cell<Option<Duration>>,
}

impl<'a> ReadBudget<'a> {
    #[inline]
    pub(super) fn new(throttle: &'a FilterThrottle, clock: &'a dyn Clock, may_block: bool) -> Self {
        let steps = if may_block {
            BLOCKING_READ_STEPS
        } else {
            BASIC_READ_STEPS
        };
        Self {
            steps: StepBudget::new(steps),
            may_block,
            throttle,
            clock,
            extended_at: Cell::new(None),
        }
    }

    /// Deducts `steps`. Returns false if the read must stop instead of taking them.
    #[inline]
    #[must_use]
    pub(super) fn spend(&self, steps: usize) -> bool {
        self.steps.spend(steps) || self.spend_beyond_limit(steps)
    }

    #[cold]
    fn spend_beyond_limit(&self, steps: usize) -> bool {
        // A blocking read may exceed its budget once. It therefore gets past at least one message,
        // however expensive the filter is.
        if self.may_block {
            return self.steps.0.replace(0) > 0;
        }

        // A non-blocking read gets its extra steps only once, and only if the throttle has room.
        if self.extended_at.get().is_some() || steps > EXTRA_READ_STEPS {
            return false;
        }

        let now = self.clock.monotonic();
        if !self.throttle.has_room(now) {
            return false;
        }
        self.extended_at.set(Some(now));
        self.steps.0.set(EXTRA_READ_STEPS - steps);
        true
    }
}

impl Drop for ReadBudget<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(extended_at) = self.extended_at.get() {
            let steps = EXTRA_READ_STEPS - self.steps.0.get();
            self.throttle
                .charge(extended_at, self.clock.monotonic(), steps);
        }
    }
}

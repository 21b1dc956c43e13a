//! The store's clock. Tests inject their own.
//!
//! There are two clocks. The wall clock gives timestamps, but it can be set forward or back while a
//! broker runs. Waiting times, expiry and measurements use the monotonic clock.

use std::time::Duration;

/// The start value of the monotonic clock. The clock starts well above zero, so that a stored time
/// of zero always means "long ago".
const MONOTONIC_BEGIN: Duration = Duration::from_hours(24);

/// The store's source of time, which tests can replace.
pub trait Clock: Send + Sync + 'static {
    /// Milliseconds since the epoch, used as the records' store timestamp. For durations use
    /// [`Clock::monotonic`].
    fn now_ms(&self) -> i64;
    /// Returns the time since an arbitrary moment before the process started. This clock cannot be
    /// set. Its return type differs from that of [`Clock::now_ms`], so that the two cannot be
    /// confused.
    fn monotonic(&self) -> Duration {
        SystemClock.monotonic()
    }
    /// Hour of the day (0–23) in local time, for `deleteWhen`.
    fn local_hour(&self) -> u8 {
        let now = jiff::Timestamp::from_millisecond(self.now_ms()).unwrap_or_default();
        let hour = now.to_zoned_datetime(jiff::tz::TimeZone::system()).hour();
        u8::try_from(hour).unwrap_or(0)
    }
    /// Waits by calling `block`. That closure sleeps until other threads have made `is_done` true,
    /// or until a timeout expires. A simulation has no other threads, so a simulated clock
    /// overrides this method and does the work of those threads itself.
    fn wait(&self, _is_done: &dyn Fn() -> bool, block: &mut dyn FnMut()) {
        block();
    }
}

/// The operating system's wall clock and monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> i64 {
        runtime::time::unix_ms()
    }

    fn monotonic(&self) -> Duration {
        MONOTONIC_BEGIN + runtime::time::uptime()
    }
}

/// Measures intervals in real time for the store's background threads. These threads always sleep
/// in real time, regardless of the store's [`Clock`]. If a store runs without background threads,
/// none of its decisions depends on a stopwatch.
#[derive(Clone, Copy)]
pub(crate) struct Stopwatch(Duration);

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(SystemClock.monotonic())
    }

    pub(crate) fn elapsed(self) -> Duration {
        SystemClock.monotonic().saturating_sub(self.0)
    }
}

/// Detects that the wall clock was set, by comparing it regularly with the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct ClockStepDetector {
    /// Wall clock minus monotonic clock at the last comparison.
    wall_minus_monotonic_ms: Option<i64>,
    /// The net amount by which the wall clock has been set forward: the sum of the forward steps,
    /// minus the backward steps that have undone them. The value is never negative.
    net_forward_step_ms: i64,
}

/// Clock steps smaller than this are ignored, because they are normal corrections.
const SMALLEST_STEP_MS: i64 = 60_000;

impl ClockStepDetector {
    /// Returns by how many milliseconds the wall clock was set since the last call: a positive
    /// number if it was set forward, and a negative number if it was set back. Returns `None` if
    /// there is no step to report.
    ///
    /// A backward step is reported only as far as it undoes earlier forward steps. For example,
    /// after a step of +1 hour, a step of -3 hours is reported as -1 hour.
    pub(crate) fn detect_step(&mut self, now_ms: i64, monotonic: Duration) -> Option<i64> {
        let monotonic_ms = i64::try_from(monotonic.as_millis()).unwrap_or(i64::MAX);
        let difference = now_ms.saturating_sub(monotonic_ms);
        let previous_difference = self.wall_minus_monotonic_ms.replace(difference)?;
        let step = difference.saturating_sub(previous_difference);
        if step.saturating_abs() < SMALLEST_STEP_MS {
            return None;
        }

        let reported_step = step.max(-self.net_forward_step_ms);
        self.net_forward_step_ms = self.net_forward_step_ms.saturating_add(reported_step);
        (reported_step != 0).then_some(reported_step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backward_steps_are_reported_only_up_to_earlier_forward_steps() {
        const HOUR: i64 = 3_600_000;
        const PASSED: u64 = 3_600_000;
        let mut steps = ClockStepDetector::default();
        for (wall, monotonic, step) in [
            (10 * HOUR, 0, None),
            (11 * HOUR, PASSED, None),
            (11 * HOUR + 1_000, PASSED, None),
            (14 * HOUR, PASSED, Some(3 * HOUR - 1_000)),
            (13 * HOUR, PASSED, Some(-HOUR)),
            (5 * HOUR, PASSED, Some(1_000 - 2 * HOUR)),
            (4 * HOUR, PASSED, None),
        ] {
            let passed = Duration::from_millis(monotonic);
            assert_eq!(steps.detect_step(wall, passed), step, "{wall} {monotonic}");
        }
    }
}

//! Spreads the timeouts of waiting pop requests over time. Each request waits in its own task, and
//! clients choose the deadlines. If all these tasks became ready at once, the tasks of producers
//! would queue behind them.

use std::collections::BTreeMap;
use std::time::Duration;

use runtime::sync::Mutex;
use tokio::time::Instant;

/// Timeouts are counted in intervals of this length.
const INTERVAL_MS: u64 = 10;
/// The maximum number of pop requests that time out in one interval. Even with the maximum number
/// of waiting requests, a timeout is postponed by no more than two seconds.
const MAX_TIMEOUTS_PER_INTERVAL: usize = 512;

/// The number of pop requests that will time out in each interval.
#[derive(Default)]
pub(super) struct PopTimeoutCalendar(Mutex<TimeoutCounts>);

#[derive(Default)]
struct TimeoutCounts {
    /// The start of interval 0.
    origin: Option<Instant>,
    by_interval: BTreeMap<u64, usize>,
}

/// A place in the [`PopTimeoutCalendar`], which is released on drop.
pub(super) struct ScheduledTimeout<'a> {
    calendar: &'a PopTimeoutCalendar,
    interval: u64,
    /// When the pop request should time out.
    pub(super) deadline: Instant,
}

impl PopTimeoutCalendar {
    /// Schedules a timeout at `deadline`, or in the first later interval that has room.
    pub(super) fn schedule(&self, deadline: Instant) -> ScheduledTimeout<'_> {
        let mut counts = self.0.lock();
        let origin = *counts.origin.get_or_insert_with(Instant::now);
        let elapsed_ms = deadline.saturating_duration_since(origin).as_millis() as u64;
        let wanted_interval = elapsed_ms / INTERVAL_MS;

        // Skip the full intervals. An interval that is not in the map is empty.
        let mut interval = wanted_interval;
        for (&used_interval, &count) in counts.by_interval.range(wanted_interval..) {
            if used_interval != interval || count < MAX_TIMEOUTS_PER_INTERVAL {
                break;
            }
            interval += 1;
        }
        *counts.by_interval.entry(interval).or_default() += 1;

        let delay = Duration::from_millis((interval - wanted_interval) * INTERVAL_MS);
        ScheduledTimeout {
            calendar: self,
            interval,
            deadline: deadline + delay,
        }
    }
}

impl Drop for ScheduledTimeout<'_> {
    fn drop(&mut self) {
        let mut counts = self.calendar.0.lock();
        if let Some(count) = counts.by_interval.get_mut(&self.interval) {
            *count -= 1;
            if *count == 0 {
                counts.by_interval.remove(&self.interval);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_postponed_only_while_their_interval_is_full() {
        let calendar = PopTimeoutCalendar::default();
        let deadline = Instant::now() + Duration::from_hours(1);
        let timeouts: Vec<_> = (0..3 * MAX_TIMEOUTS_PER_INTERVAL)
            .map(|_| calendar.schedule(deadline))
            .collect();

        for (index, timeout) in timeouts.iter().enumerate() {
            let intervals = (index / MAX_TIMEOUTS_PER_INTERVAL) as u64;
            let delay = Duration::from_millis(intervals * INTERVAL_MS);
            assert_eq!(timeout.deadline, deadline + delay);
        }
        let earlier = deadline - Duration::from_secs(1);
        assert_eq!(calendar.schedule(earlier).deadline, earlier);

        drop(timeouts);
        assert!(calendar.0.lock().by_interval.is_empty());
    }
}

//! Slows down failed sign-ins by delaying their refusals.
//!
//! All peers share one allowance of failures, so there is no per-peer table that an attacker could
//! fill. Only failed requests are delayed, so an attacker cannot delay or lock out a client that
//! signs correctly.

use std::time::Duration;

use runtime::sync::Mutex;
use tokio::time::Instant;

/// The number of consecutive failures that are rejected without a delay.
pub const BURST: u32 = 20;
/// The allowance of undelayed failures grows by one in each such interval, up to [`BURST`].
pub const INTERVAL: Duration = Duration::from_millis(100);
/// The longest delay before a failed sign-in is rejected. Stock clients time out after 3 s, and
/// should receive the reason for the rejection before that.
pub const MAX_DELAY: Duration = Duration::from_secs(1);

/// Tracks the failed sign-ins of one server in a leaky bucket.
#[derive(Debug, Default)]
pub struct SignInThrottle {
    /// When the bucket will have drained. `None` before the first failure.
    empty_at: Mutex<Option<Instant>>,
}

impl SignInThrottle {
    /// Records a failure and returns how long to delay its rejection, at most [`MAX_DELAY`].
    pub fn record_failure(&self, now: Instant) -> Duration {
        // Failures fill a leaky bucket. Its level is measured as the time until it is empty, and
        // each failure adds one `INTERVAL`. The rejection is delayed by the amount by which the
        // level exceeds `allowance`.
        let allowance = INTERVAL * BURST;
        let mut empty_at = self.empty_at.lock();
        let previous_level =
            empty_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        let level = (previous_level + INTERVAL).min(allowance + MAX_DELAY);
        *empty_at = Some(now + level);
        level.saturating_sub(allowance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_start_after_a_burst_are_capped_and_decay() {
        let throttle = SignInThrottle::default();
        let now = Instant::now();
        for _ in 0..BURST {
            assert_eq!(throttle.record_failure(now), Duration::ZERO);
        }
        assert_eq!(throttle.record_failure(now), INTERVAL);
        let longest = (0..1_000).map(|_| throttle.record_failure(now)).max();
        assert_eq!(longest, Some(MAX_DELAY));
        let later = now + MAX_DELAY + INTERVAL;
        assert_eq!(throttle.record_failure(later), Duration::ZERO);
    }
}

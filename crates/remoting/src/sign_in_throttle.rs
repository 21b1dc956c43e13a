//! Slows down failed sign-ins by delaying their refusals.
//!
//! All peers share one allowance of failures, so there is no table that could grow. Only a request
//! that has failed asks for a delay, so nobody can delay or lock out a client that signs correctly.

use std::time::Duration;

use runtime::sync::Mutex;
use tokio::time::Instant;

/// So many failures in a row are answered at once.
pub const BURST: u32 = 20;
/// One more is allowed after each such interval.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// Stock clients give up after 3 s, and should still get to see why they are refused.
pub const MAX_DELAY: Duration = Duration::from_secs(1);

/// The failed sign-ins of one server, as a leaky bucket.
#[derive(Debug, Default)]
pub struct SignInThrottle {
    empty_at: Mutex<Option<Instant>>,
}

impl SignInThrottle {
    /// Notes a failure, and returns how long its refusal must wait: [`MAX_DELAY`] at most.
    pub fn record_failure(&self, now: Instant) -> Duration {
        let allowance = INTERVAL * BURST;
        let mut empty_at = self.empty_at.lock();
        let level = empty_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        let level = (level + INTERVAL).min(allowance + MAX_DELAY);
        *empty_at = Some(now + level);
        level.saturating_sub(allowance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_begin_after_a_burst_have_a_limit_and_end() {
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

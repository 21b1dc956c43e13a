//! Limits log lines about an operation that fails repeatedly. The first failure is logged
//! immediately, later ones periodically, and the recovery once. After each attempt, the caller asks
//! [`LogThrottle`] whether to log.

use std::time::Duration;

use tokio::time::Instant;

/// If an operation keeps failing for the same reason, the failure is logged again after this time.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The minimum time between two log lines when the reason for the failure has changed. Without this
/// minimum, an operation that fails for two alternating reasons would be logged at every attempt.
pub const MIN_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// For this long after the start, failures to reach a peer are not logged, because the peer may
/// still be starting.
const START_GRACE: Duration = Duration::from_secs(10);

/// Decides which failures of one retried operation are logged.
#[derive(Clone, Debug, Default)]
pub struct LogThrottle {
    outage: Option<Outage>,
    quiet_until: Option<Instant>,
}

/// A series of failures whose beginning has been logged.
#[derive(Clone, Debug)]
struct Outage {
    since: Instant,
    logged_at: Instant,
    reason: String,
}

impl LogThrottle {
    /// Creates a throttle for attempts to reach a server that starts at the same time as this one.
    /// Failures are not logged during a grace period.
    pub fn for_starting_peer(now: Instant) -> Self {
        Self {
            outage: None,
            quiet_until: Some(now + START_GRACE),
        }
    }

    /// Records a failed attempt. Returns whether it should be logged now.
    pub fn record_failure(&mut self, now: Instant, reason: &str) -> bool {
        if self.quiet_until.is_some_and(|end| now <= end) {
            return false;
        }

        let Some(outage) = &mut self.outage else {
            self.outage = Some(Outage {
                since: now,
                logged_at: now,
                reason: reason.to_owned(),
            });
            return true;
        };

        let since_last_log = now.saturating_duration_since(outage.logged_at);
        let is_due = since_last_log >= REPEAT_INTERVAL
            || (outage.reason != reason && since_last_log >= MIN_LOG_INTERVAL);
        if is_due {
            outage.logged_at = now;
            reason.clone_into(&mut outage.reason);
        }
        is_due
    }

    /// Records a successful attempt. If this ends an outage whose beginning was logged, returns the
    /// duration of the outage.
    pub fn record_success(&mut self, now: Instant) -> Option<Duration> {
        let outage = self.outage.take()?;
        Some(now.saturating_duration_since(outage.since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_are_logged_once_per_interval() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut outage = LogThrottle::default();
        assert_eq!(outage.record_success(at(0)), None, "it never failed");
        let logged_at: Vec<u64> = (1..=130)
            .filter(|s| outage.record_failure(at(*s), "refused"))
            .collect();
        assert_eq!(logged_at, [1, 61, 121]);
        assert_eq!(
            outage.record_success(at(131)),
            Some(Duration::from_secs(130))
        );
        assert_eq!(outage.record_success(at(132)), None);
        assert!(outage.record_failure(at(133), "refused"), "anew");
    }

    #[test]
    fn failures_are_not_logged_while_a_peer_starts() {
        let start = Instant::now();
        let mut outage = LogThrottle::for_starting_peer(start);
        assert!(!outage.record_failure(start + START_GRACE, "refused"));
        assert_eq!(outage.record_success(start + START_GRACE), None);
        assert!(outage.record_failure(start + 2 * START_GRACE, "refused"));
    }

    #[test]
    fn a_new_reason_is_logged_early_but_alternating_reasons_are_throttled() {
        let start = Instant::now();
        let mut outage = LogThrottle::default();
        let logged_at = (0..60)
            .filter(|s| {
                let reason = ["refused", "unknown host"][usize::from(s % 2 == 1)];
                outage.record_failure(start + Duration::from_secs(*s), reason)
            })
            .count();
        assert!((2..=7).contains(&logged_at), "{logged_at}");
    }
}

//! Limits how fast one ordinary user can write to the audit log. Every allowed request must be
//! logged, so a user who exceeds the rate does not lose lines. Instead, the user's next
//! administrative request waits.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use runtime::sync::Mutex;

use super::nanoseconds;
use super::rate::QuotaRateLimiter;

/// The long-term rate at which one user may write to the audit log.
const MAX_BYTES_PER_SECOND: NonZeroU64 = NonZeroU64::new(32 << 10).unwrap();
/// The burst allowance: a user may write this much time's worth of audit lines at once before it
/// has to wait. That is 4 MiB, so that a script can create thousands of topics at full speed.
const BURST: Duration = Duration::from_secs(128);
/// The estimated size of an audit line, without the names of the request's resources.
const LINE_BYTES: usize = 256;
/// The minimum wait of a user who has exceeded the rate. Without a minimum, all of the user's
/// waiting connections would retry each time the quota allows one more audit line.
const MIN_DELAY: Duration = Duration::from_millis(100);

/// The rate limiter of each ordinary user who has had an administrative request allowed.
#[derive(Default)]
pub struct AuditPacer(Mutex<HashMap<Arc<str>, QuotaRateLimiter>>);

impl AuditPacer {
    /// Returns `None` if the next administrative request of `user` may be served now. Otherwise
    /// returns how long the caller must wait before it asks again.
    pub fn delay(&self, user: &str, now: Duration) -> Option<Duration> {
        let owed_ns = self.0.lock().get(user)?.delay_ns(nanoseconds(now));
        let delay = Duration::from_nanos(owed_ns).checked_sub(BURST)?;
        Some(delay.max(MIN_DELAY))
    }

    /// Charges `user` for the audit line of a request. `name_bytes` is the total length of the
    /// request's resource names.
    pub fn charge(&self, user: &Arc<str>, name_bytes: usize, now: Duration) {
        let mut limiters = self.0.lock();
        let limiter = limiters
            .entry(Arc::clone(user))
            .or_insert_with(|| QuotaRateLimiter::new(MAX_BYTES_PER_SECOND));
        limiter.charge((LINE_BYTES + name_bytes) as u64, nanoseconds(now));
    }
}

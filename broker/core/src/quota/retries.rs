//! Counts retries and dead letters toward a user's `bytesInPerSecond`.
//!
//! Both are copies that the broker stores on behalf of a consumer. The size of a copy is known only
//! once the original has been read, so a copy is charged after it has been admitted. If it exceeds
//! the quota, the next copy is delayed. A copy is never refused, because some consumers would then
//! lose the message.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use protocol::quota::QuotaKind;
use tokio::sync::OwnedSemaphorePermit;

use super::{QuotaLimiter, nanoseconds};

/// The number of a user's messages that can be sent back concurrently. Each message is charged only
/// after the quota has admitted it, so a user can exceed the quota by this many messages.
pub(super) const MAX_CONCURRENT_RETRIES: usize = 4;

impl QuotaLimiter {
    /// Whether retries and dead letters count toward this quota.
    pub fn limits_retries(&self) -> bool {
        self.quota.get(QuotaKind::BytesIn).is_some()
    }

    /// Waits until it is the caller's turn to send a message back. The caller must hold the permit
    /// during the delay that [`Self::admit_retry`] returns, and until it has called
    /// [`Self::charge_retry`].
    pub async fn retry_turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.retry_turns).acquire_owned().await.ok()
    }

    /// Returns how long a message that is sent back has to wait, and records that delay in the
    /// quota's counters.
    pub fn admit_retry(&self, now: Duration) -> Duration {
        let now_ns = nanoseconds(now);
        let delay_ns = self.bytes_in_delay_ns(now_ns);
        if delay_ns > 0 {
            self.record_delay(QuotaKind::BytesIn, delay_ns);
            let counters = self.counters(QuotaKind::BytesIn);
            counters.last_limited_at_ns.store(now_ns, Ordering::Relaxed);
        }
        Duration::from_nanos(delay_ns)
    }

    /// Charges `bytes` of retries or dead letters.
    pub fn charge_retry(&self, bytes: usize, now: Duration) {
        let now_ns = nanoseconds(now);
        self.record_usage(QuotaKind::BytesIn, bytes as u64, |rate, bytes| {
            rate.charge(bytes, now_ns);
        });

        let paid_at_ns = now_ns + self.bytes_in_delay_ns(now_ns);
        self.retries_paid_at_ns
            .fetch_max(paid_at_ns, Ordering::Relaxed);
    }

    /// Returns how long the broker must wait before it copies popped messages whose invisible time
    /// has expired. Messages that the user's producers have sent since the last copy do not extend
    /// the wait, so that busy producers cannot hold up redeliveries forever.
    pub fn redelivery_delay(&self, now: Duration) -> Duration {
        let paid_at = Duration::from_nanos(self.retries_paid_at_ns.load(Ordering::Relaxed));
        paid_at.saturating_sub(now)
    }

    fn bytes_in_delay_ns(&self, now_ns: u64) -> u64 {
        let rate = self.rate_limiters[QuotaKind::BytesIn as usize].as_ref();
        rate.map_or(0, |rate| rate.delay_ns(now_ns))
    }
}

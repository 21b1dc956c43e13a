//! Enforces the quotas of users, topics and consumer groups on this broker (docs/quotas.md).
//!
//! Each user, topic or group that has a quota has a [`QuotaLimiter`]. This module only decides how
//! long a request waits, or that it is rejected. It neither sleeps nor reads a clock: `now` is
//! always [`store::Clock::monotonic`].

mod audit;
mod rate;
mod retries;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use protocol::quota::{Quota, QuotaKind};
use runtime::sync::Mutex;
use tokio::sync::Semaphore;

pub use self::audit::AuditPacer;
use self::rate::QuotaRateLimiter;
use self::retries::MAX_CONCURRENT_RETRIES;

/// Maximum delay of a request whose client does not state its timeout. Apache's producers time out
/// after 3 s by default.
pub const MAX_DELAY: Duration = Duration::from_secs(2);

/// The default limit on the number of waiting polls, for a quota that sets no such limit. Every
/// quota needs a limit, because each poll that waits for the quota uses memory.
const MAX_WAITING_POLLS: u64 = 100_000;

const SEND_RATES: [QuotaKind; 2] = [QuotaKind::MessagesIn, QuotaKind::BytesIn];
const POLL_RATES: [QuotaKind; 2] = [QuotaKind::MessagesOut, QuotaKind::BytesOut];

/// The kind of entity that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaScope {
    /// A user, on all topics together.
    User,
    /// A topic, for all clients together.
    Topic,
    /// A consumer group, on all topics together.
    Group,
}

impl QuotaScope {
    /// The name of this scope in metrics and error messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Topic => "topic",
            Self::Group => "group",
        }
    }
}

/// Why a request is refused. The text is for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the {} is over its quota of {limit} {}", scope.name(), kind.name())]
pub struct QuotaExceeded {
    /// Whether the quota is that of a user, a topic or a group.
    pub scope: QuotaScope,
    /// Which of the quota's limits was exceeded.
    pub kind: QuotaKind,
    /// The value of the exceeded limit.
    pub limit: u64,
}

/// The counters of one limit of a quota. They keep their values when the quota is changed.
#[derive(Debug, Default)]
pub struct QuotaCounters {
    /// The current usage. If the limit is a rate, this is the total number of messages or bytes so
    /// far. For other limits, it is the current number of connections or polls.
    pub usage: AtomicU64,
    /// Requests that had to wait.
    pub delayed_count: AtomicU64,
    /// The total time that delayed requests had to wait.
    pub total_delay_us: AtomicU64,
    /// Requests that were refused.
    pub refused_count: AtomicU64,
    /// When a request last exceeded the rate; 0 if none has.
    last_limited_at_ns: AtomicU64,
}

type QuotaCountersByKind = [QuotaCounters; QuotaKind::ALL.len()];

/// The quota of one user, topic or consumer group, and how much of it is used.
pub struct QuotaLimiter {
    scope: QuotaScope,
    quota: Quota,
    /// The limiter of each rate, indexed by [`QuotaKind`]. The first four variants of that enum are
    /// the rates.
    rate_limiters: [Option<QuotaRateLimiter>; 4],
    /// Limits how many messages are sent back concurrently; see [`Self::retry_turn`].
    retry_turns: Arc<Semaphore>,
    /// The monotonic time at which the quota allows the next copy of an expired message; see
    /// [`Self::redelivery_delay`].
    retries_paid_at_ns: AtomicU64,
    counters: Arc<QuotaCountersByKind>,
}

impl std::fmt::Debug for QuotaLimiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.quota.fmt(f)
    }
}

impl QuotaLimiter {
    /// Returns the limiter for a quota, or `None` if the quota is empty.
    ///
    /// If the limiter `previous` has the same quota, that limiter is reused. Otherwise a new
    /// limiter is created. Its rate limits start afresh, but it keeps counting the existing
    /// connections and polls.
    pub fn new(scope: QuotaScope, quota: Quota, previous: Option<&Arc<Self>>) -> Option<Arc<Self>> {
        if quota.is_empty() {
            return None;
        }
        if let Some(previous) = previous
            && previous.quota == quota
        {
            return Some(Arc::clone(previous));
        }

        Some(Arc::new(Self {
            scope,
            quota,
            rate_limiters: std::array::from_fn(|index| {
                quota.get(QuotaKind::ALL[index]).map(QuotaRateLimiter::new)
            }),
            retry_turns: Arc::new(Semaphore::new(MAX_CONCURRENT_RETRIES)),
            retries_paid_at_ns: AtomicU64::new(0),
            counters: previous.map_or_else(Arc::default, |previous| Arc::clone(&previous.counters)),
        }))
    }

    /// Whether this limiter belongs to a user, a topic or a group.
    pub fn scope(&self) -> QuotaScope {
        self.scope
    }

    /// The limits.
    pub fn quota(&self) -> Quota {
        self.quota
    }

    /// The counters of a limit.
    pub fn counters(&self, kind: QuotaKind) -> &QuotaCounters {
        &self.counters[kind as usize]
    }

    /// Returns whether the limit `kind` is exhausted. A rate is exhausted if a request has exceeded
    /// it after `since`. A limit on connections or polls is exhausted if all permits are in use and
    /// a request has been rejected.
    pub fn is_exhausted(&self, kind: QuotaKind, since: Duration) -> bool {
        let counters = self.counters(kind);
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        match (kind, self.quota.get(kind)) {
            (_, None) => false,
            (QuotaKind::Connections | QuotaKind::WaitingPolls, Some(limit)) => {
                load(&counters.usage) >= limit.get() && load(&counters.refused_count) > 0
            }
            _ => load(&counters.last_limited_at_ns) > nanoseconds(since),
        }
    }

    #[inline]
    fn is_prepaid(&self, kind: QuotaKind, units: u64) -> bool {
        let rate = self.rate_limiters[kind as usize].as_ref();
        rate.is_none_or(|rate| rate.is_prepaid(units))
    }

    /// If the quota limits the rate `kind`, calls `charge` with the limiter of that rate, and adds
    /// the messages or bytes to the rate's usage counter.
    #[inline]
    fn record_usage(
        &self,
        kind: QuotaKind,
        units: u64,
        charge: impl FnOnce(&QuotaRateLimiter, u64),
    ) {
        if let Some(rate) = &self.rate_limiters[kind as usize] {
            charge(rate, units);
            self.counters(kind)
                .usage
                .fetch_add(units, Ordering::Relaxed);
        }
    }

    /// Counts a request that has to wait for the rate `kind`.
    fn record_delay(&self, kind: QuotaKind, delay_ns: u64) {
        let counters = self.counters(kind);
        counters.delayed_count.fetch_add(1, Ordering::Relaxed);
        counters
            .total_delay_us
            .fetch_add(delay_ns / 1_000, Ordering::Relaxed);
    }

    /// Counts a refused request, and returns the error for it.
    #[cold]
    fn refuse(&self, kind: QuotaKind) -> QuotaExceeded {
        self.counters(kind)
            .refused_count
            .fetch_add(1, Ordering::Relaxed);
        let limit = self.quota.get(kind);
        QuotaExceeded {
            scope: self.scope,
            kind,
            limit: limit.map_or(MAX_WAITING_POLLS, u64::from),
        }
    }

    fn take_permit(&self, kind: QuotaKind, limit: u64) -> Result<QuotaPermit, QuotaExceeded> {
        let increment = |count| (count < limit).then_some(count + 1);
        let usage = &self.counters(kind).usage;
        match usage.try_update(Ordering::Relaxed, Ordering::Relaxed, increment) {
            Ok(_) => Ok(QuotaPermit {
                counters: Arc::clone(&self.counters),
                kind,
            }),
            Err(_) => Err(self.refuse(kind)),
        }
    }

    /// Whether the prepaid units cover a send request of this size. Prepaid units are messages or
    /// bytes that were charged to a rate limit in advance, and that no request has used yet.
    #[inline]
    fn is_send_prepaid(&self, messages: u64, bytes: u64) -> bool {
        self.is_prepaid(QuotaKind::MessagesIn, messages)
            && self.is_prepaid(QuotaKind::BytesIn, bytes)
    }

    /// Deducts a send request from the prepaid units, and records it as usage.
    #[inline]
    fn deduct_prepaid_send(&self, messages: u64, bytes: u64) {
        self.record_usage(
            QuotaKind::MessagesIn,
            messages,
            QuotaRateLimiter::use_prepaid,
        );
        self.record_usage(QuotaKind::BytesIn, bytes, QuotaRateLimiter::use_prepaid);
    }
}

/// A permit for one connection or waiting poll. It counts against the quota until it is dropped.
#[derive(Debug)]
struct QuotaPermit {
    counters: Arc<QuotaCountersByKind>,
    kind: QuotaKind,
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let usage = &self.counters[self.kind as usize].usage;
        usage.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The quota permits of one connection. The connection holds a permit in the quota of each user,
/// topic and group that it uses. The permits are dropped with the connection.
#[derive(Debug, Default)]
pub struct ConnectionQuotaPermits(Mutex<Vec<QuotaPermit>>);

impl ConnectionQuotaPermits {
    /// Releases the permits early, before this value is dropped.
    pub fn release(&self) {
        self.0.lock().clear();
    }
}

/// The permits that a waiting poll holds, one for each quota that applies to the poll.
#[derive(Debug)]
pub struct LongPollQuotaPermits {
    _slots: [Option<QuotaPermit>; 3],
}

/// The quotas that apply to a request. If one of these quotas rejects the request, the other quotas
/// are not charged.
#[derive(Clone, Copy, Debug)]
pub struct RequestQuotaLimiters<'a> {
    /// The quota of the user who signed the request.
    pub user: Option<&'a QuotaLimiter>,
    /// The quota of the request's topic.
    pub topic: Option<&'a QuotaLimiter>,
    /// The quota of the request's consumer group. Send requests have none.
    pub group: Option<&'a QuotaLimiter>,
}

impl<'a> RequestQuotaLimiters<'a> {
    /// Adds the quota of a consumer group.
    #[must_use]
    #[inline]
    pub fn with_group(self, group: Option<&'a Arc<QuotaLimiter>>) -> Self {
        let group = group.map(Arc::as_ref);
        Self { group, ..self }
    }

    /// Whether nothing limits the request.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.user.is_none() && self.topic.is_none() && self.group.is_none()
    }

    #[inline]
    fn for_each_limiter(self, mut visit: impl FnMut(&'a QuotaLimiter)) {
        if let Some(user) = self.user {
            visit(user);
        }
        if let Some(topic) = self.topic {
            visit(topic);
        }
        if let Some(group) = self.group {
            visit(group);
        }
    }

    /// Takes a connection permit from each quota (of the user, topic and group) that limits
    /// connections. A quota is skipped if the connection already holds one of its permits. If a
    /// quota rejects the connection, the permits taken by this call are released.
    #[inline]
    pub fn admit_connection(
        self,
        connection_permits: &ConnectionQuotaPermits,
    ) -> Result<(), QuotaExceeded> {
        let connection_limit = |limiter: Option<&'a QuotaLimiter>| {
            let limiter = limiter?;
            Some((limiter, limiter.quota.get(QuotaKind::Connections)?))
        };
        let limits = [
            connection_limit(self.user),
            connection_limit(self.topic),
            connection_limit(self.group),
        ];
        if limits.iter().all(Option::is_none) {
            return Ok(());
        }

        let mut permits = connection_permits.0.lock();
        let previous_count = permits.len();
        for (limiter, limit) in limits.into_iter().flatten() {
            // A permit points to the counters of the limiter that issued it. A change of the quota
            // replaces the limiter but keeps its counters, so compare the counters.
            let is_from_limiter =
                |permit: &QuotaPermit| Arc::ptr_eq(&permit.counters, &limiter.counters);
            if permits.iter().any(is_from_limiter) {
                continue;
            }

            match limiter.take_permit(QuotaKind::Connections, limit.get()) {
                Ok(permit) => permits.push(permit),
                Err(exceeded) => {
                    permits.truncate(previous_count);
                    return Err(exceeded);
                }
            }
        }
        Ok(())
    }

    /// Charges a send request to its quotas, and returns how long it has to wait before it is
    /// stored.
    ///
    /// # Errors
    ///
    /// Fails if the wait would be longer than `max_delay`. Nothing is charged then.
    #[inline]
    pub fn admit_send(
        self,
        (messages, bytes): (u64, u64),
        max_delay: Duration,
        now: impl FnOnce() -> Duration,
    ) -> Result<Duration, QuotaExceeded> {
        // Fast path: each rate limiter may hold prepaid units, which were charged in advance. If
        // those units cover the request, deduct them without reading the clock. Only the user and
        // the topic are checked, because a send request has no group quota.
        let is_prepaid = |limiter: &QuotaLimiter| limiter.is_send_prepaid(messages, bytes);
        if self.user.is_none_or(is_prepaid) && self.topic.is_none_or(is_prepaid) {
            self.for_each_limiter(|limiter| limiter.deduct_prepaid_send(messages, bytes));
            return Ok(Duration::ZERO);
        }

        let now_ns = nanoseconds(now());
        let delay = self.delay_or_refuse(SEND_RATES, max_delay, now_ns)?;
        self.charge(SEND_RATES, [messages, bytes], now_ns);
        Ok(delay)
    }

    /// Charges additional bytes that an admitted send request has stored. If they exceed a quota,
    /// the next send request waits longer.
    pub fn charge_stored_bytes(self, bytes: u64, now: Duration) {
        self.charge(SEND_RATES, [0, bytes], nanoseconds(now));
    }

    /// Refuses a send request that has waited too long for its quota, and counts the refusal.
    /// Returns the error, which names the limit that is reported as the cause. Returns `None` if no
    /// quota limits sends any more.
    pub fn refuse_send(self, now: Duration) -> Option<QuotaExceeded> {
        let longest = self.longest_delay(SEND_RATES, nanoseconds(now));
        let mut cause = longest.map(|(limiter, kind, _)| (limiter, kind));

        // If no limit causes a delay at the moment, report the first configured limit as the cause.
        self.for_each_limiter(|limiter| {
            let mut kinds = SEND_RATES.into_iter();
            let limited_kind = kinds.find(|kind| limiter.quota.get(*kind).is_some());
            cause = cause.or(limited_kind.map(|kind| (limiter, kind)));
        });
        cause.map(|(limiter, kind)| limiter.refuse(kind))
    }

    /// Returns how long a pull or pop has to wait before it may read messages. The messages are
    /// charged to the quotas after they are read, with [`RequestQuotaLimiters::charge_poll`].
    ///
    /// # Errors
    ///
    /// Fails if the wait would be longer than `max_delay`.
    pub fn admit_poll(self, max_delay: Duration, now: Duration) -> Result<Duration, QuotaExceeded> {
        self.delay_or_refuse(POLL_RATES, max_delay, nanoseconds(now))
    }

    /// Whether a pull or pop may read at once.
    pub fn may_poll(self, now: Duration) -> bool {
        self.longest_delay(POLL_RATES, nanoseconds(now)).is_none()
    }

    /// Charges the messages and bytes that a pull or pop has received.
    pub fn charge_poll(self, (messages, bytes): (u64, u64), now: impl FnOnce() -> Duration) {
        if !self.is_empty() {
            self.charge(POLL_RATES, [messages, bytes], nanoseconds(now()));
        }
    }

    /// Returns the lowest limit of this kind among the request's quotas, or `usize::MAX` if none of
    /// them sets that limit.
    pub fn limit(self, kind: QuotaKind) -> usize {
        let mut lowest = u64::MAX;
        self.for_each_limiter(|limiter| {
            lowest = lowest.min(limiter.quota.get(kind).map_or(u64::MAX, u64::from))
        });
        usize::try_from(lowest).unwrap_or(usize::MAX)
    }

    /// Takes the permits for a poll that waits, either for messages or for its quota.
    pub fn admit_waiting_poll(self) -> Result<LongPollQuotaPermits, QuotaExceeded> {
        let take = |limiter: &QuotaLimiter| {
            let limit = limiter.quota.get(QuotaKind::WaitingPolls);
            let limit = limit.map_or(MAX_WAITING_POLLS, u64::from);
            limiter.take_permit(QuotaKind::WaitingPolls, limit)
        };
        let user = self.user.map(take).transpose()?;
        let topic = self.topic.map(take).transpose()?;
        let group = self.group.map(take).transpose()?;
        Ok(LongPollQuotaPermits {
            _slots: [user, topic, group],
        })
    }

    #[inline]
    fn charge(self, kinds: [QuotaKind; 2], units: [u64; 2], now_ns: u64) {
        self.for_each_limiter(|limiter| {
            for (kind, units) in kinds.into_iter().zip(units) {
                limiter.record_usage(kind, units, |rate, units| rate.charge(units, now_ns));
            }
        });
    }

    /// Returns the limit that delays a request longest, and that delay in nanoseconds.
    #[inline]
    fn longest_delay(
        self,
        kinds: [QuotaKind; 2],
        now_ns: u64,
    ) -> Option<(&'a QuotaLimiter, QuotaKind, u64)> {
        let mut longest = None;
        self.for_each_limiter(|limiter| {
            for kind in kinds {
                let rate = limiter.rate_limiters[kind as usize].as_ref();
                let delay_ns = rate.map_or(0, |rate| rate.delay_ns(now_ns));
                if delay_ns > longest.map_or(0, |(_, _, ns)| ns) {
                    longest = Some((limiter, kind, delay_ns));
                }
            }
        });
        longest
    }

    /// Returns how long a request has to wait for these rates. Refuses the request if the wait
    /// would be longer than `max_delay`. The delay or the refusal is recorded in the counters of
    /// the limit with the longest delay.
    #[inline]
    fn delay_or_refuse(
        self,
        kinds: [QuotaKind; 2],
        max_delay: Duration,
        now_ns: u64,
    ) -> Result<Duration, QuotaExceeded> {
        let Some((limiter, kind, delay_ns)) = self.longest_delay(kinds, now_ns) else {
            return Ok(Duration::ZERO);
        };

        let delay = Duration::from_nanos(delay_ns);
        limiter
            .counters(kind)
            .last_limited_at_ns
            .store(now_ns, Ordering::Relaxed);
        if delay > max_delay {
            return Err(limiter.refuse(kind));
        }

        limiter.record_delay(kind, delay_ns);
        Ok(delay)
    }
}

/// Converts a duration to nanoseconds. A `u64` is enough for 584 years.
fn nanoseconds(time: Duration) -> u64 {
    time.as_nanos() as u64
}

#[cfg(test)]
mod tests;

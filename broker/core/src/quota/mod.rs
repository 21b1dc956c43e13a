//! Enforces the quotas of users, topics and consumer groups on this broker (docs/quotas.md).
//!
//! Each of them with a quota has a [`QuotaLimiter`]. This module only decides how long a
//! request waits, or that it is refused. It neither sleeps nor reads a clock: `now` is always
//! [`store::Clock::monotonic`].

mod rate;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use protocol::quota::{Quota, QuotaKind};
use runtime::sync::Mutex;

use self::rate::QuotaRateLimiter;

/// Longest wait of a request whose client does not say how long it waits. Stock producers give up
/// after 3 s.
pub const MAX_DELAY: Duration = Duration::from_secs(2);

/// Limit of waiting polls for a quota that names none. Polls that wait for a quota take memory.
const MAX_WAITING_POLLS: u64 = 100_000;

const SEND_RATES: [QuotaKind; 2] = [QuotaKind::MessagesIn, QuotaKind::BytesIn];
const POLL_RATES: [QuotaKind; 2] = [QuotaKind::MessagesOut, QuotaKind::BytesOut];

/// Whom a quota limits.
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
    /// The name in metrics and messages.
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
    /// Whose quota it is.
    pub scope: QuotaScope,
    /// Which of its limits.
    pub kind: QuotaKind,
    /// The value of that limit.
    pub limit: u64,
}

/// The counters of one limit. They outlive changes of the quota.
#[derive(Debug, Default)]
pub struct QuotaCounters {
    /// For a rate: messages or bytes so far. Otherwise: the current connections or polls.
    pub usage: AtomicU64,
    /// Requests that had to wait.
    pub delayed_count: AtomicU64,
    /// The sum of their waits.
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
    /// By [`QuotaKind`], whose first four are the rates.
    rate_limiters: [Option<QuotaRateLimiter>; 4],
    counters: Arc<QuotaCountersByKind>,
}

impl std::fmt::Debug for QuotaLimiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.quota.fmt(f)
    }
}

impl QuotaLimiter {
    /// The limiter of a quota; `None` if it is empty. `before` is kept if its quota is the same.
    /// Otherwise the rates begin anew, and connections and polls stay counted.
    pub fn new(scope: QuotaScope, quota: Quota, before: Option<&Arc<Self>>) -> Option<Arc<Self>> {
        if quota.is_empty() {
            return None;
        }
        let same = before.filter(|before| before.quota == quota).cloned();
        Some(same.unwrap_or_else(|| {
            Arc::new(Self {
                scope,
                quota,
                rate_limiters: std::array::from_fn(|at| {
                    quota.get(QuotaKind::ALL[at]).map(QuotaRateLimiter::new)
                }),
                counters: before.map_or_else(Arc::default, |before| Arc::clone(&before.counters)),
            })
        }))
    }

    /// Whom it limits.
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

    /// Whether a request has exceeded this rate after `since`. For connections and polls: whether
    /// all places are taken, and a request has been refused.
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

    /// Counts messages or bytes, if their rate is limited.
    #[inline]
    fn count(&self, kind: QuotaKind, units: u64, charge: impl FnOnce(&QuotaRateLimiter, u64)) {
        if let Some(rate) = &self.rate_limiters[kind as usize] {
            charge(rate, units);
            self.counters(kind)
                .usage
                .fetch_add(units, Ordering::Relaxed);
        }
    }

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

    fn take_slot(&self, kind: QuotaKind, limit: u64) -> Result<QuotaPermit, QuotaExceeded> {
        let one_more = |used| (used < limit).then_some(used + 1);
        let used = &self.counters(kind).usage;
        match used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more) {
            Ok(_) => Ok(QuotaPermit {
                counters: Arc::clone(&self.counters),
                kind,
            }),
            Err(_) => Err(self.refuse(kind)),
        }
    }
}

/// One connection or waiting poll, which counts until this is dropped.
#[derive(Debug)]
struct QuotaPermit {
    counters: Arc<QuotaCountersByKind>,
    kind: QuotaKind,
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let used = &self.counters[self.kind as usize].usage;
        used.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The places of one connection in the quotas of its users and topics. It is dropped with the
/// connection.
#[derive(Debug, Default)]
pub struct ConnectionQuotaPermits(Mutex<Vec<QuotaPermit>>);

impl ConnectionQuotaPermits {
    /// Frees the places before the value is dropped.
    pub fn release(&self) {
        self.0.lock().clear();
    }
}

/// The places of a waiting poll in its quotas.
#[derive(Debug)]
pub struct LongPollQuotaPermits {
    _slots: [Option<QuotaPermit>; 3],
}

/// The quotas that apply to a request. A request that one of them refuses costs nothing in the
/// others.
#[derive(Clone, Copy, Debug)]
pub struct RequestQuotaLimiters<'a> {
    /// That of the user who has signed the request.
    pub user: Option<&'a QuotaLimiter>,
    /// That of its topic.
    pub topic: Option<&'a QuotaLimiter>,
    /// That of its consumer group. Sends have none.
    pub group: Option<&'a QuotaLimiter>,
}

impl<'a> RequestQuotaLimiters<'a> {
    /// The same with the quota of a consumer group.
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
    fn each(self, mut visit: impl FnMut(&'a QuotaLimiter)) {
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

    /// Counts the connection, if it is not counted yet.
    #[inline]
    pub fn admit_connection(self, slots: &ConnectionQuotaPermits) -> Result<(), QuotaExceeded> {
        let limited = |limiter: Option<&'a QuotaLimiter>| {
            Some((limiter?, limiter?.quota.get(QuotaKind::Connections)?))
        };
        let all = [limited(self.user), limited(self.topic), limited(self.group)];
        if all.iter().all(Option::is_none) {
            return Ok(());
        }
        let mut slots = slots.0.lock();
        let before = slots.len();
        for (limiter, limit) in all.into_iter().flatten() {
            let is_of_limiter = |slot: &QuotaPermit| Arc::ptr_eq(&slot.counters, &limiter.counters);
            if !slots.iter().any(is_of_limiter) {
                let slot = limiter.take_slot(QuotaKind::Connections, limit.get());
                let slot = slot.inspect_err(|_| slots.truncate(before))?;
                slots.push(slot);
            }
        }
        Ok(())
    }

    /// Charges a send, and returns how long it has to wait before it is stored.
    ///
    /// # Errors
    ///
    /// If that would be longer than `max_delay`. Nothing is charged then.
    #[inline]
    pub fn admit_send(
        self,
        (messages, bytes): (u64, u64),
        max_delay: Duration,
        now: impl FnOnce() -> Duration,
    ) -> Result<Duration, QuotaExceeded> {
        let is_prepaid = |limiter: &QuotaLimiter| {
            limiter.is_prepaid(QuotaKind::MessagesIn, messages)
                && limiter.is_prepaid(QuotaKind::BytesIn, bytes)
        };
        if self.user.is_none_or(is_prepaid) && self.topic.is_none_or(is_prepaid) {
            self.each(|limiter| {
                limiter.count(
                    QuotaKind::MessagesIn,
                    messages,
                    QuotaRateLimiter::use_prepaid,
                );
                limiter.count(QuotaKind::BytesIn, bytes, QuotaRateLimiter::use_prepaid);
            });
            return Ok(Duration::ZERO);
        }
        let now_ns = nanoseconds(now());
        let delay = self.delay(SEND_RATES, max_delay, now_ns)?;
        self.charge(SEND_RATES, [messages, bytes], now_ns);
        Ok(delay)
    }

    /// Counts the refusal of a send that has waited too long behind others. `None` if sends have no
    /// limit any more.
    pub fn refuse_send(self, now: Duration) -> Option<QuotaExceeded> {
        let longest = self.longest_delay(SEND_RATES, nanoseconds(now));
        let mut cause = longest.map(|(limiter, kind, _)| (limiter, kind));
        self.each(|limiter| {
            let mut kinds = SEND_RATES.into_iter();
            let limited = kinds.find(|kind| limiter.quota.get(*kind).is_some());
            cause = cause.or(limited.map(|kind| (limiter, kind)));
        });
        cause.map(|(limiter, kind)| limiter.refuse(kind))
    }

    /// How long a pull or pop has to wait before it reads. What it gets is charged afterwards, with
    /// [`RequestQuotaLimiters::charge_poll`].
    ///
    /// # Errors
    ///
    /// If that would be longer than `max_delay`.
    pub fn admit_poll(self, max_delay: Duration, now: Duration) -> Result<Duration, QuotaExceeded> {
        self.delay(POLL_RATES, max_delay, nanoseconds(now))
    }

    /// Whether a pull or pop may read at once.
    pub fn may_poll(self, now: Duration) -> bool {
        self.longest_delay(POLL_RATES, nanoseconds(now)).is_none()
    }

    /// Charges what a pull or pop has got.
    pub fn charge_poll(self, (messages, bytes): (u64, u64), now: impl FnOnce() -> Duration) {
        if !self.is_empty() {
            self.charge(POLL_RATES, [messages, bytes], nanoseconds(now()));
        }
    }

    /// The lowest limit of this kind; `usize::MAX` without any.
    pub fn limit(self, kind: QuotaKind) -> usize {
        let mut lowest = u64::MAX;
        self.each(|of| lowest = lowest.min(of.quota.get(kind).map_or(u64::MAX, u64::from)));
        usize::try_from(lowest).unwrap_or(usize::MAX)
    }

    /// Counts a poll that waits, for messages or for its quota.
    pub fn admit_waiting_poll(self) -> Result<LongPollQuotaPermits, QuotaExceeded> {
        let take = |limiter: &QuotaLimiter| {
            let limit = limiter.quota.get(QuotaKind::WaitingPolls);
            let limit = limit.map_or(MAX_WAITING_POLLS, u64::from);
            limiter.take_slot(QuotaKind::WaitingPolls, limit)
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
        self.each(|limiter| {
            for (kind, units) in kinds.into_iter().zip(units) {
                limiter.count(kind, units, |rate, units| rate.charge(units, now_ns));
            }
        });
    }

    /// The limit for which a request has to wait longest, with that time in nanoseconds.
    #[inline]
    fn longest_delay(
        self,
        kinds: [QuotaKind; 2],
        now_ns: u64,
    ) -> Option<(&'a QuotaLimiter, QuotaKind, u64)> {
        let mut longest = None;
        self.each(|limiter| {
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

    #[inline]
    fn delay(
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
        let QuotaCounters {
            delayed_count: delayed,
            total_delay_us: delay_us,
            ..
        } = limiter.counters(kind);
        delayed.fetch_add(1, Ordering::Relaxed);
        delay_us.fetch_add(delay_ns / 1_000, Ordering::Relaxed);
        Ok(delay)
    }
}

/// It is enough for 584 years.
fn nanoseconds(time: Duration) -> u64 {
    time.as_nanos() as u64
}

#[cfg(test)]
mod tests;
